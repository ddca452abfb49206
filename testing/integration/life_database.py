"""PostgreSQL in a Linux guest, on a volume that the guest's kernel connects. Its clients run outside the guest."""

import shutil
import signal
import subprocess
from collections import Counter
from pathlib import Path

from conftest import run
from guest import Guest
from life_servers import poll

HOST = "nqn.2014-08.org.nvmexpress:uuid:6b1f2c3d-0000-4000-8000-000000000001"
CLIENTS = 3
CONNECTION = ["--host=127.0.0.1", "--username=postgres"]

# pgbench's own transaction, but its history also names the client.
TRANSACTION = r"""
\set aid random(1, 100000 * :scale)
\set bid random(1, :scale)
\set tid random(1, 10 * :scale)
\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = :bid;
INSERT INTO pgbench_history VALUES (:tid, :bid, :aid, :delta, now(), :run || ' ' || :client_id);
END;
"""

BALANCES = """
SELECT (SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(tbalance) FROM pgbench_tellers),
       (SELECT sum(bbalance) FROM pgbench_branches), (SELECT sum(delta) FROM pgbench_history)
"""


def installation():
    """The prefix of conda-forge's PostgreSQL, which has all its libraries but the C library."""
    return Path(shutil.which("pgbench")).resolve().parents[1]


def make_disk(directory):
    """Returns an image with PostgreSQL, and the libraries that it takes from this machine."""
    root = directory / "programs"
    shutil.copytree(installation(), root / "postgresql", symlinks=True)
    (root / "lib").mkdir()
    for word in run("ldd", *(installation() / "bin" / name for name in ("postgres", "initdb"))).stdout.split():
        if word.startswith("/lib"):
            shutil.copy(word, root / "lib")
    run("mkfs.ext4", "-q", "-d", root, directory / "programs.img", "1G")
    shutil.rmtree(root)
    return directory / "programs.img"


class Database:
    """`committed` counts the commits that each client was told of, by its run of pgbench and its number."""

    def __init__(self, directory, cleanup):
        self.directory = directory
        self.disk = make_disk(directory)
        self.guest = None
        self.clients = None
        self.runs = 0
        self.committed = Counter()
        (directory / "transaction.sql").write_text(TRANSACTION)
        cleanup.callback(self.cut_power)

    def boot(self):
        disk = ["-drive", f"file={self.disk},format=raw,if=virtio,readonly=on"]
        network = ["-netdev", "user,id=n0,hostfwd=tcp:127.0.0.1:5432-:5432"]
        self.guest = Guest(self.directory, ["TLS=/opt/tls"], disk + network)
        prefix = installation()
        for line in (
            "dmesg -n 1; chmod 1777 /tmp; chmod 755 /; chmod 666 /dev/null /dev/urandom",
            f"mkdir -p /programs /dev/shm {prefix.parent} && mount -t tmpfs shm /dev/shm",
            f"mount -r -t ext4 /dev/vda /programs && ln -s /programs/postgresql {prefix}",
            "cp -n /programs/lib/* /lib/x86_64-linux-gnu/",
            "echo postgres:x:70:70::/tmp:/bin/sh > /etc/passwd; echo postgres:x:70: > /etc/group",
            "for module in $(cat $TLS/lib/modules/order); do insmod $TLS/lib/modules/$module || true; done",
            "PATH=$TLS/bin:$PATH; printf '[authenticate]\\nkeyrings=.nvme\\n' > /etc/tlshd.conf",
            "tlshd -s 2> /tmp/tlshd.log &",
        ):
            self.guest.shell(line)

    def prepare_paths(self, site, volume):
        """Runs the lines of `weft volume attach` that set secrets or insert a TLS key. Returns those that connect."""
        printed = site.attempt("volume", "attach", volume, "--host", HOST)
        lines = [line.strip() for line in printed.stdout.splitlines()]
        for line in lines:
            if line.endswith("--insert") or line.startswith("DHCHAP_"):
                self.guest.shell(line)
        lines = [line for line in lines if line.startswith("nvme connect")]
        # Without TLS the printed lines write to the kernel, and take no further options.
        lines = lines or site.weft("volume", "attach", volume, "--host", HOST)["connect"]
        assert len(lines) == len(site.servers), printed
        return lines

    def connect(self, site, volume):
        """Connects the paths that the guest lacks."""
        present = self.guest.shell("cat /sys/class/nvme/*/address 2> /dev/null; true")
        for line in self.prepare_paths(site, volume):
            if f"traddr={line.split(' -a ')[1].split()[0]}," not in present:
                self.guest.shell(f"wait_for {line}")
        self.guest.shell("find_disk() { disk=$(ls /dev/nvme*n1); }; wait_for find_disk")

    def replace_paths(self, site, volume):
        """Gives all paths the present TLS key, as docs/operating/host-tls.md describes."""
        self.guest.shell("former=$(ls /sys/class/nvme)")
        for line in self.prepare_paths(site, volume):
            self.guest.shell(f"wait_for {line} --duplicate-connect")
        poll(lambda: self.guest.shell("cat /sys/block/nvme*c*/ana_state").count("optimized") == 2 * len(site.servers))
        self.guest.shell("for controller in $former; do nvme disconnect -d $controller; done")
        self.guest.shell(f"[ $(cat /sys/class/nvme/*/tls_key | grep -c '[1-9a-f]') = {len(site.servers)} ]")

    def disconnect(self):
        self.guest.shell("nvme disconnect-all")

    def remove_path(self, address):
        self.guest.shell(f"path=$(grep -l traddr={address}, /sys/class/nvme/*/address)")
        self.guest.shell("echo 1 > $(dirname $path)/delete_controller")

    def live_paths(self):
        return self.guest.shell("cat /sys/class/nvme/*/state").split().count("live")

    def set_secrets(self, host, controller):
        write = f"printf %s {host} > $c/dhchap_secret && printf %s {controller} > $c/dhchap_ctrl_secret"
        self.guest.shell(f"(for c in /sys/class/nvme/*; do {write} || exit; done)")

    def as_postgres(self, line):
        self.guest.shell(f"su postgres -c '{installation()}/bin/{line}'")

    def create(self):
        self.guest.shell("mkfs.ext4 -q $disk && mount $disk /mnt && chown postgres /mnt")
        self.as_postgres("initdb --data-checksums --auth=trust --locale=C /mnt/data")
        self.guest.shell("echo host all all 10.0.2.2/32 trust >> /mnt/data/pg_hba.conf")
        # Little memory and frequent checkpoints, so that pages travel to the volume and back.
        settings = (
            "listen_addresses=0.0.0.0 shared_buffers=4MB checkpoint_timeout=30s max_wal_size=96MB min_wal_size=32MB"
        )
        for name, value in (setting.split("=") for setting in settings.split()):
            self.guest.shell(f"""echo "{name} = '{value}'" >> /mnt/data/postgresql.conf""")
        self.guest.shell("umount /mnt")
        self.start()
        run("pgbench", *CONNECTION, "--initialize", "--init-steps=dtGvp", "--scale=2", "postgres")
        self.query("CREATE EXTENSION amcheck")

    def start(self):
        self.guest.shell("mount $disk /mnt && rm -f /mnt/data/postmaster.pid")
        self.as_postgres("pg_ctl -D /mnt/data -l /tmp/postgres.log --timeout=800 start")

    def query(self, statement):
        output = run("psql", *CONNECTION, "--no-psqlrc", "-At", "-c", statement, timeout=900).stdout
        return [line.split("|") for line in output.splitlines()]

    def start_clients(self):
        self.runs += 1
        command = ["pgbench", *CONNECTION, "--no-vacuum", "--scale=2", f"--client={CLIENTS}", "--rate=10"]
        command += ["--time=86400", "--file=transaction.sql", f"--define=run={self.runs}"]
        command += ["--log", f"--log-prefix=run{self.runs}", "postgres"]
        with open(self.directory / "pgbench.log", "a") as log:
            self.clients = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)

    def count_commits(self):
        """Waits for the end of pgbench, which then has written its log."""
        self.clients.wait(300)
        (log,) = self.directory.glob(f"run{self.runs}.*")
        for client, _, latency, *_ in map(str.split, log.read_text().splitlines()):
            assert latency.isdigit(), f"a transaction has {latency}"
            self.committed[f"{self.runs} {client}"] += 1
        self.clients = None

    def stop_clients(self):
        assert self.clients.poll() is None, (self.directory / "pgbench.log").read_text()
        # It ends a timed run as its timer does.
        self.clients.send_signal(signal.SIGALRM)
        assert self.clients.wait(300) == 0, (self.directory / "pgbench.log").read_text()
        self.count_commits()

    def history(self):
        rows = self.query("SELECT trim(filler), count(*) FROM pgbench_history GROUP BY 1")
        return Counter({client: int(count) for client, count in rows})

    def check_progress(self):
        """Waits for further commits, and looks for I/O errors in the guest."""
        goal = self.history().total() + 10
        poll(lambda: self.clients.poll() is not None or self.history().total() >= goal)
        assert self.clients.poll() is None, (self.directory / "pgbench.log").read_text()
        self.check_kernel()

    def check_kernel(self):
        # Not "I/O error" alone, which Linux also logs for a command that it then repeats on another path.
        self.guest.shell("! dmesg | grep -E 'I/O error, dev nvme[0-9]+n|Buffer I/O|EXT4-fs error|failing I/O'")

    def check_contents(self, committed):
        """Checks that these commits are there, whole. Then it stops PostgreSQL, and checks its files."""
        missing = committed - self.history()
        assert not missing, f"committed transactions are lost: {missing}"
        (balances,) = self.query(BALANCES)
        assert len(set(balances)) == 1, balances
        run("pg_amcheck", *CONNECTION, "--heapallindexed", "--parent-check", "postgres")
        self.as_postgres("pg_ctl -D /mnt/data --timeout=800 stop")
        self.guest.shell("umount /mnt && e2fsck -fn $disk && mount $disk /mnt")
        self.as_postgres("pg_checksums --check /mnt/data")
        self.guest.shell("umount /mnt")
        self.check_kernel()

    def cut_power(self):
        if self.guest:
            self.guest.kill()
        if self.clients:
            self.count_commits()
