//! An agent inside a guest reads the SMART data of QEMU's NVMe drive, which reports degraded reliability.

use std::path::Path;

use anyhow::ensure;
use weft_chaos::guest::{Drives, Shell};

const CONFIG: &str = r#"name = "guest"\ndata_dir = "/tmp/weft"\nmetrics_listen = "127.0.0.1:9420"\n[[drive]]\npath = "/dev/nvme0n1"\n"#;

pub(super) fn test(program: &Path) -> anyhow::Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    file.as_file().set_len(1 << 30)?;
    let drive = format!("if=none,id=d,format=raw,file={}", file.path().display());
    let drives = Drives {
        more: &[
            "-drive",
            &drive,
            "-device",
            "nvme,drive=d,serial=worn,smart_critical_warning=4",
        ],
        ..Drives::default()
    };
    let mut guest = Shell::start("guest", &[], &drives, Some(program))?;
    guest.wait()?;
    guest.run(&format!(
        "wait_for test -b /dev/nvme0n1 && printf '{CONFIG}' > /tmp/agent.toml"
    ))?;
    guest.run("weft agent --config /tmp/agent.toml 2> /tmp/log &")?;
    guest
        .run("wait_for weft init --open --name guest --agent 127.0.0.1:7420 --voters 1 || ! cat /tmp/log")?;
    guest.run("is_warned() { weft health | grep 'its reliability is degraded'; }; wait_for is_warned || ! cat /tmp/log")?;
    let metrics = guest.run(
        "wget -qO- http://127.0.0.1:9420/metrics | grep -E '^weft_drive_(temp|crit)' | sort | cut -d' ' -f2",
    )?;
    ensure!(
        metrics == "4\n50",
        "QEMU's drive warns with bit 2, at 50 °C: {metrics}"
    );
    guest.exit()
}
