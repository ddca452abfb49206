package PVE::IPCC;

# Answers for Proxmox's cluster file system, from the plain directory /etc/pve.

use v5.36;

use PVE::Cluster::IPCConst;

my $version = 0;

## no critic (RequireLocalizedPunctuationVars)
sub ipcc_send_rec ($request, $data = undef) {
    $! = 0;
    $version++;
    return qq({"starttime": 1, "clinfo": $version, "vmlist": $version}) if $request == CFS_IPC_GET_FS_VERSION;
    return qq({"version": $version, "ids": {}})                         if $request == CFS_IPC_GET_GUEST_LIST;
    return qq({"version": $version, "nodename": "pve"})                 if $request == CFS_IPC_GET_CLUSTER_INFO;
    return if $request != CFS_IPC_GET_CONFIG;
    open my $file, '<', '/etc/pve/' . unpack 'Z*', $data or return;
    local $/ = undef;
    my $contents = <$file>;
    close $file;
    $! = 0;
    return $contents;
}

1;
