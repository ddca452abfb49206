#!/usr/bin/perl

# The manual's storage, through Proxmox's own `pvesm` and `PVE::Storage`.

use v5.36;

use Test::More;
use TestCluster qw(weft fails_with slurp write_at read_at);

use PVE::Storage;

my $directory = TestCluster::directory();
my $MIB       = 1 << 20;

# Returns what a line of the shell has printed, in which `pvesm` is Proxmox's.
sub shell ($line) {
    local $ENV{PERL5LIB} = join ':', @INC;
    open my $output, '-|', 'bash', '-c', qq(pvesm() { perl "\$PVE_SOURCES/pve-storage/src/bin/pvesm" "\$@"; }; exec 2>&1; $line)
        or die "bash: $!\n";
    my $text = do { local $/ = undef; <$output> };
    close $output or die "$line: $text\n";
    # The namespace has no syslog.
    return $text =~ s/^setlogsock.*\n//mgr;
}

TestCluster::start();
shell("mkdir -p /etc/pve/priv/storage /etc/pve/local && cp $directory/pve.pem /etc/pve/priv/storage/weft.weft.pem");
my ($add) = slurp('../docs/operating/proxmox.md') =~ /^ *(pvesm add .*)$/m;
$add =~ s/--weft-cluster \S+/--weft-cluster $TestCluster::ADDRESS --weft-attach fuse/;
is(shell($add), q{}, 'the storage is added without a warning');
like(slurp('/etc/pve/storage.cfg'), qr/^weft: weft\n.*^\sshared 1\n.*^\sweft-prefix prod\n/ms, 'storage.cfg');
like(shell('pvesm status --storage weft'), qr/^weft +weft +active +[1-9]/m, 'status');
fails_with(qr/has the prefix prod/, sub { shell($add =~ s/add weft weft/add weft second/r . " --weft-credential $directory/pve.pem") }, 'one prefix twice');
fails_with(qr/access denied/, sub { shell("pvesm add weft open --weft-cluster $TestCluster::ADDRESS") }, 'no credential');
fails_with(qr/weft-prefix/,   sub { shell('pvesm set weft --weft-prefix other') },                       'the prefix is fixed');
fails_with(qr/weft-ec/,       sub { shell(q{pvesm set weft --weft-ec '2+1;x'}) },                        'a malformed value');
shell('pvesm set weft --weft-compression zstd --shared 0');

like(shell(q{pvesm alloc weft 100 '' 8M}), qr/weft:vm-100-disk-0/, 'alloc');
like(shell('pvesm list weft'), qr/^weft:vm-100-disk-0 +raw +images +8388608 +100$/m, 'list');
is(shell('pvesm path weft:vm-100-disk-0'),                       "/dev/weft/weft.vm-100-disk-0\n", 'path');
is(weft(qw(volume show prod.vm-100-disk-0))->{info}{compression}, 'zstd',                           'the changed setting');

PVE::Cluster::cfs_update();
my $config = PVE::Storage::config();
is($config->{ids}{weft}{shared}, 1, 'the storage stays shared');

sub active ($volid, $snapshot = undef) {
    PVE::Storage::activate_volumes($config, [$volid], $snapshot);
    return scalar PVE::Storage::path($config, $volid, $snapshot);
}

my $disk = 'weft:vm-100-disk-0';
write_at(active($disk), 0, 'monday');
is_deeply(
    PVE::Storage::qemu_blockdev_options($config, $disk, '10.0', {}),
    { driver => 'host_device', filename => '/dev/weft/weft.vm-100-disk-0' },
    'QEMU gets the fixed name'
);
is(PVE::Storage::volume_qemu_snapshot_method($config, $disk), 'storage', 'Weft takes the snapshots');
PVE::Storage::volume_snapshot($config, $disk, 'monday');
write_at(active($disk), 0, 'friday');
PVE::Storage::volume_resize($config, $disk, 10 * $MIB, 1);
is(scalar PVE::Storage::volume_size_info($config, $disk, 5), 10 * $MIB, 'resize');
is(read_at(active($disk, 'monday'), 0, 6),                   'monday',  'a snapshot is readable');
PVE::Storage::volume_snapshot_rollback($config, $disk, 'monday');
is(read_at(active($disk), 0, 6), 'monday', 'rollback');
PVE::Storage::volume_snapshot_delete($config, $disk, 'monday');
PVE::Storage::deactivate_volumes($config, [$disk]);

shell("pvesm add dir files --path $directory/files --content images");
shell("pvesm export $disk raw+size $directory/out && pvesm import files:100/vm-100-disk-0.raw raw+size $directory/out");
is(read_at("$directory/files/images/100/vm-100-disk-0.raw", 0, 6), 'monday', 'a disk is moved out');
like(
    shell("set -o pipefail; pvesm export files:100/vm-100-disk-0.raw raw+size - 2> /dev/null | pvesm import $disk raw+size - --allow-rename"),
    qr/successfully imported 'weft:vm-100-disk-1'/,
    'and in'
);
is(PVE::Storage::rename_volume($config, 'weft:vm-100-disk-1', 200), 'weft:vm-200-disk-0', 'rename');
my $template = PVE::Storage::vdisk_create_base($config, 'weft:vm-200-disk-0');
ok(PVE::Storage::volume_has_feature($config, 'clone', $template), 'template');
my $clone = PVE::Storage::vdisk_clone($config, $template, 300);
is(read_at(active($clone), 0, 6), 'monday', 'linked clone');
shell("pvesm free $_") for $template, $disk, $clone;
is_deeply(PVE::Storage::vdisk_list($config, 'weft'), { weft => [] }, 'free');

kill 'STOP', TestCluster::agent();
like(shell('pvesm status'), qr/storage weft: .*127.0.0.1:7420.*^files +dir +active.*^weft +weft +inactive/ms, 'an outage');
kill 'CONT', TestCluster::agent();
shell('pvesm remove weft');

done_testing;
