package PVE::Storage::Custom::Weft::Usage;

# What Proxmox and the programs of this server are doing with a disk. Proxmox does not tell a storage plugin.

use v5.36;

use Cwd         qw(realpath);
use List::Util  qw(any);
use Time::HiRes ();

my $NODES = '/etc/pve/nodes';
my $LOCAL = '/etc/pve/local';

# A device that moves no data for this long has written its cache back. Guessed.
my $QUIET_SECONDS = 0.3;

sub _text ($path) {
    open my $file, '<', $path or return q{};
    my $text = do { local $/ = undef; <$file> };
    close $file;
    return $text // q{};
}

# Returns the part of a guest's configuration that is in force, without the snapshots.
sub _current ($path) {
    return _text($path) =~ s/^\[.*//msr;
}

# Whether a guest of another server has the disk: because it is migrating to this server, or shares the disk with a guest here.
sub is_disk_of_other_server ($volid) {
    my $own = realpath($LOCAL) // q{};
    my @configurations = grep { index($_, "$own/") != 0 || !length $own } glob "$NODES/*/{qemu-server,lxc}/*.conf";
    return any { _current($_) =~ /^(?!unused)\w+:[ ](?:\S*[,=])?\Q$volid\E(?:,|$)/m } @configurations;
}

# Returns the size that the configuration of container `$vmid` states for a disk, or nothing for the disk of a virtual machine.
sub size_in_container ($vmid, $volid) {
    my $text = join q{}, map { _current($_) } glob "$NODES/*/lxc/$vmid.conf";
    my ($line) = $text =~ /^(?:rootfs|mp\d+):[ ]((?:\S*[,=])?\Q$volid\E,.*)$/m or return;
    my ($number, $unit) = $line =~ /(?:^|,)size=(\d+(?:[.]\d+)?)([KMGT]?)(?:,|$)/a or return;
    return $number * 1024**($unit ? 1 + index('KMGT', $unit) : 0);
}

# Whether Proxmox is creating, restoring or cloning a guest, or moving a container's disk.
sub is_being_filled ($vmid) {
    return any { _current($_) =~ /^lock:[ ](?:create|clone|disk)$/m } glob "$NODES/*/{qemu-server,lxc}/$vmid.conf";
}

# Returns who has the device at `$path`: `guest`, `program`, or nothing. A mounted disk is a container's.
sub user_of ($path) {
    my $device = realpath($path) // return;
    my @names  = map { _text(s{/fd/\d+\z}{/comm}r) } grep { (readlink($_) // q{}) eq $device } glob '/proc/[0-9]*/fd/*';
    return 'guest'   if any { /\A(?:kvm|qemu-system|swtpm)/ } @names;
    return 'program' if @names;
    my $name = $device =~ s{.*/}{}r;
    # A container's mounts are in its own namespace. An exclusive open would find them too, and could fail Proxmox's own.
    return 'guest' if -e "/sys/fs/ext4/$name";
    # The last close writes the cache back, after the descriptor has left /proc.
    my $statistics = "/sys/class/block/$name/stat";
    my $before     = _text($statistics);
    Time::HiRes::sleep($QUIET_SECONDS);
    my $in_flight = (split q{ }, $before)[8];
    return $in_flight || _text($statistics) ne $before ? 'program' : ();
}

1;
