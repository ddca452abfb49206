package PVE::Storage::Plugin;

# What the plugin inherits from Proxmox, for tests without Proxmox's sources.

use v5.36;

sub check_config ($class, $storeid, $config, @) {
    return { %{$config}, type => $class->type };
}

sub find_free_diskname ($class, $storeid, $scfg, $vmid, @) {
    my %taken = map { $_->{volid} =~ /-disk-([0-9]+)\z/ ? ($1 => 1) : () } @{ $class->list_images($storeid, $scfg, $vmid) };
    my ($number) = grep { !$taken{$_} } 0 .. keys %taken;
    return "vm-$vmid-disk-$number";
}

1;
