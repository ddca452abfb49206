package PVE::Storage;

# What the plugin calls in Proxmox, for tests without Proxmox's sources.

use v5.36;

sub APIVER () {
    return 17;
}

sub config () {
    return { ids => {} };
}

1;
