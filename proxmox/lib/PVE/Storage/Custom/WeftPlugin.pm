package PVE::Storage::Custom::WeftPlugin;

# The storage type `weft` of Proxmox VE (docs/operating/proxmox.md). This file adapts Proxmox's interface to Weft::Disks.
#
# Proxmox adds arguments to the methods over time, so every method accepts further arguments.

use v5.36;

use List::Util qw(any max min);
use PVE::Storage::Custom::Weft::Disks;

use parent qw(PVE::Storage::Plugin);

# The versions of Proxmox's storage API that the plugin is tested with.
my $API_MIN = 12;
my $API_MAX = 17;

# Proxmox asks for the status every 10 s, and ends a storage lock after 60 s.
my $STATUS_SECONDS = 8;
my $CHANGE_SECONDS = 55;

# Outlasts a failover, and the start of Weft after a power failure. Proxmox does not try again to start a guest at boot.
my $ACTIVATION_SECONDS = 120;

my $STREAM = 'raw+size';

sub _disks ($storeid, $scfg, $seconds = $CHANGE_SECONDS, %patience) {
    return PVE::Storage::Custom::Weft::Disks->new($storeid, $scfg, $seconds, %patience);
}

sub _parse ($name) {
    return PVE::Storage::Custom::Weft::Disks::parse($name);
}

# Configuration

# Proxmox warns in every command if a plugin names an older version than its own.
sub api (@) {
    return max($API_MIN, min($API_MAX, PVE::Storage::APIVER()));
}

sub type (@) {
    return 'weft';
}

sub plugindata (@) {
    return {
        content                => [{ images => 1, rootdir => 1 }, { images => 1, rootdir => 1 }],
        format                 => [{ raw    => 1 },               'raw'],
        'sensitive-properties' => {},
    };
}

# All plugins share one set of property names.
sub properties (@) {
    my $text = sub ($key, $description) {
        my $pattern = $PVE::Storage::Custom::Weft::Disks::PATTERNS{$key};
        return ($key => { type => 'string', pattern => $pattern, description => $description });
    };
    my $choice = sub ($key, $description, @values) {
        return ($key => { type => 'string', enum => \@values, description => $description });
    };
    return {
        $text->('weft-cluster',    'Control addresses of some Weft agents, as HOST:PORT, separated by commas.'),
        $text->('weft-credential', 'The credential file. Default: /etc/pve/priv/storage/STORAGE.weft.pem, if that exists.'),
        $text->('weft-prefix',     q{Starts the names of this storage's volumes. Default: a new, random prefix.}),
        $text->('weft-ec',         q{Erasure code of new disks, such as 4+2. Default: the pool's.}),
        $choice->('weft-compression', q{Compression of new disks. Default: the pool's.}, qw(lz4 zstd off)),
        $choice->('weft-attach',      'How disks become block devices. Default: kernel.', qw(kernel fuse)),
        $choice->('weft-transport',   'The transport to the agents. Default: tcp.',       qw(tcp rdma)),
        $choice->('weft-digests',     'NVMe/TCP checksums. Default: header.',             qw(all header none)),
        'weft-encrypt' => { type => 'boolean', description => 'Encrypt new disks.' },
        'weft-oversize' => { type => 'boolean', description => q{Allow a new disk that is larger than the pool's free space.} },
    };
}

sub options (@) {
    my @optional = qw(nodes disable content shared bwlimit pool);
    push @optional, map { "weft-$_" } qw(credential ec compression encrypt oversize attach transport digests);
    return {
        'weft-cluster' => {},
        'weft-prefix'  => { optional => 1, fixed => 1 },
        map { $_ => { optional => 1 } } @optional,
    };
}

# Proxmox takes only its own types for shared, and would copy the disks in a migration.
sub check_config ($class, $storeid, $config, $create, @more) {
    my $checked = $class->SUPER::check_config($storeid, $config, $create, @more);
    $checked->{shared} = 1 if $create || exists $checked->{shared};
    return $checked;
}

# Two Proxmox clusters with one prefix would take each other's disks for their own, and could free them.
sub on_add_hook ($class, $storeid, $scfg, @) {
    $scfg->{'weft-prefix'} //= sprintf '%.32s-%06x', $storeid =~ tr/./-/r, int rand 1 << 24;
    my $prefix = $scfg->{'weft-prefix'};
    my $others = PVE::Storage::config()->{ids};
    for my $other (grep { $_ ne $storeid && ($others->{$_}{'weft-prefix'} // q{}) eq $prefix } keys %{$others}) {
        next if _disks($other, $others->{$other})->identity ne _disks($storeid, $scfg)->identity;
        die "storage $other has the prefix $prefix in that Weft cluster; choose another weft-prefix\n";
    }
    my $disks = _disks($storeid, $scfg);
    $disks->space;
    if (my $count = () = $disks->list) {
        warn "Weft already has disks with the prefix $prefix ($count). No other Proxmox cluster may use those disks.\n";
    }
    return;
}

sub get_identity ($class, $scfg, $storeid, @) {
    return _disks($storeid, $scfg, $STATUS_SECONDS)->identity;
}

# The storage

sub activate_storage (@) {
    return 1;
}

sub deactivate_storage (@) {
    return 1;
}

sub status ($class, $storeid, $scfg, @) {
    my $disks = _disks($storeid, $scfg, $STATUS_SECONDS);
    my @space = eval { $disks->space } or die "storage $storeid: $@";
    # Proxmox says neither that a copy has ended nor that a guest has started, but it asks for the status regularly.
    eval { $disks->end_guarantees; 1 } or warn "storage $storeid: $@";
    return (@space, 1);
}

sub list_images ($class, $storeid, $scfg, $vmid = undef, $vollist = undef, @) {
    my @images;
    for my $disk (_disks($storeid, $scfg)->list) {
        my $volid = "$storeid:$disk->{name}";
        next if $vollist ? !any { $_ eq $volid } @{$vollist} : defined $vmid && $vmid != $disk->{vmid};
        push @images, { volid => $volid, format => 'raw', %{$disk}{qw(vmid size used)} };
    }
    return \@images;
}

# Names

# A linked clone does not name its template. Weft keeps a deleted template for its clones, and may flatten a clone.
sub parse_volname ($class, $volname, @) {
    my ($name, $vmid, $is_template) = _parse($volname);
    return ('images', $name, $vmid, undef, undef, $is_template ? 1 : undef, 'raw');
}

sub path ($class, $scfg, $volname, $storeid, $snapshot = undef, @) {
    my $path = _disks($storeid, $scfg)->path($volname, $snapshot);
    return wantarray ? ($path, (_parse($volname))[1], 'images') : $path;
}

# Proxmox also builds QEMU's command line for a guest whose disks are not active.
sub qemu_blockdev_options ($class, $scfg, $storeid, $volname, $machine = undef, $options = undef, @) {
    my $path = _disks($storeid, $scfg)->path($volname, $options ? $options->{'snapshot-name'} : undef);
    return { driver => 'host_device', filename => $path };
}

sub _check_owner ($name, $vmid) {
    my (undef, $owner, $is_template) = _parse($name);
    die "a disk of guest $vmid needs a name that starts with vm-$vmid-, and not '$name'\n" if $is_template || $owner != $vmid;
    return;
}

# Disks

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $name, $kibibytes, @) {
    die "a Weft storage has only the format raw, and not '$format'\n" if $format ne 'raw';
    my $disks = _disks($storeid, $scfg);
    $name ||= $class->find_free_diskname($storeid, $scfg, $vmid, 'raw');
    _check_owner($name, $vmid);
    # QEMU reports the write errors of a backup's fleecing image, which has its disk's size and little data.
    if ($name =~ /-fleece-[0-9]+\z/) {
        $disks->create_thin($name, $kibibytes * 1024);
    } else {
        $disks->create_guaranteed($name, $kibibytes * 1024, $scfg->{'weft-oversize'});
    }
    return (_parse($name))[0];
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    _disks($storeid, $scfg)->free($volname);
    return;
}

sub create_base ($class, $storeid, $scfg, $volname, @) {
    my ($name, undef, $is_template) = _parse($volname);
    die "$name is a template's disk already\n" if $is_template;
    my $new_name = $name =~ s/\Avm-/base-/r;
    _disks($storeid, $scfg)->make_template($name, $new_name);
    return $new_name;
}

sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snapshot = undef, @) {
    die "only a template's disk can have linked clones; make a full clone\n" if $snapshot || !(_parse($volname))[2];
    my $disks = _disks($storeid, $scfg);
    my $name  = $class->find_free_diskname($storeid, $scfg, $vmid, 'raw');
    $disks->clone($volname, $name);
    return $name;
}

sub rename_volume ($class, $scfg, $storeid, $volname, $vmid, $new_name = undef, @) {
    die "a template's disk cannot be renamed\n" if (_parse($volname))[2];
    my $disks = _disks($storeid, $scfg);
    $new_name ||= $class->find_free_diskname($storeid, $scfg, $vmid || (_parse($volname))[1], 'raw');
    _check_owner($new_name, $vmid || (_parse($new_name))[1]);
    $disks->move($volname, $new_name);
    return "$storeid:$new_name";
}

sub volume_size_info ($class, $scfg, $storeid, $volname, $seconds = undef, @) {
    my $disks = _disks($storeid, $scfg, $seconds || $CHANGE_SECONDS);
    my $disk  = $disks->show($volname);
    my $size  = $disks->usable_size($volname, $disk->{size});
    return wantarray ? ($size, 'raw', $disk->{used}, undef) : $size;
}

sub volume_resize ($class, $scfg, $storeid, $volname, $bytes, $is_running = undef, $snapshot = undef, @) {
    die "a snapshot or a template cannot be resized\n" if $snapshot || (_parse($volname))[2];
    return _disks($storeid, $scfg, $ACTIVATION_SECONDS)->grow($volname, $bytes);
}

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snapshot = undef, @) {
    my %features = (
        snapshot => [qw(copy snapshot)],
        template => [qw(copy clone sparseinit)],
        disk     => [qw(copy snapshot template rename sparseinit)],
    );
    my $kind = $snapshot ? 'snapshot' : (_parse($volname))[2] ? 'template' : 'disk';
    return (any { $_ eq $feature } @{ $features{$kind} }) ? 1 : 0;
}

# Devices

sub activate_volume ($class, $storeid, $scfg, $volname, $snapshot = undef, @) {
    my $disks = _disks($storeid, { 'weft-attach' => 'kernel', %{$scfg} }, $ACTIVATION_SECONDS, waits_for_cluster => 1);
    $disks->activate($volname, $snapshot);
    return 1;
}

sub deactivate_volume ($class, $storeid, $scfg, $volname, $snapshot = undef, @) {
    _disks($storeid, $scfg)->deactivate($volname, $snapshot);
    return 1;
}

# Some callers map a disk that they have not activated, such as the state of a guest's TPM.
sub map_volume ($class, $storeid, $scfg, $volname, $snapshot = undef, @) {
    $class->activate_volume($storeid, $scfg, $volname, $snapshot);
    return scalar $class->path($scfg, $volname, $storeid, $snapshot);
}

sub unmap_volume ($class, @arguments) {
    return $class->deactivate_volume(@arguments);
}

# Snapshots

sub volume_snapshot ($class, $scfg, $storeid, $volname, $snapshot, @) {
    _disks($storeid, $scfg)->take_snapshot($volname, $snapshot);
    return;
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snapshot, @) {
    _disks($storeid, $scfg)->delete_snapshot($volname, $snapshot);
    return;
}

# Proxmox asks for every disk before it rolls the first disk back. Later snapshots stay.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snapshot, @) {
    _disks($storeid, $scfg)->snapshots($volname)->{$snapshot} or die "disk $volname has no snapshot '$snapshot'\n";
    return 1;
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snapshot, @) {
    _disks($storeid, $scfg)->roll_back($volname, $snapshot);
    return;
}

sub volume_snapshot_info ($class, $scfg, $storeid, $volname, @) {
    my $snapshots = _disks($storeid, $scfg)->snapshots($volname);
    my %info;
    for my $name (keys %{$snapshots}) {
        my $time = PVE::Storage::Custom::Weft::Disks::number($snapshots->{$name}{created_at});
        $info{$name} = { id => "$name-$time", timestamp => $time };
    }
    return \%info;
}

sub rename_snapshot (@) {
    die "a Weft snapshot cannot be renamed\n";
}

sub volume_qemu_snapshot_method (@) {
    return 'storage';
}

# A container's snapshot is mounted read-only for a backup, so its journal must be empty.
sub volume_snapshot_needs_fsfreeze (@) {
    return 1;
}

# Streams

sub volume_export_formats ($class, $scfg, $storeid, $volname, $snapshot = undef, $base = undef, $with_snapshots = undef, @) {
    return defined $base || $with_snapshots ? () : ($STREAM);
}

sub volume_import_formats ($class, @arguments) {
    return $class->volume_export_formats(@arguments);
}

sub _check_stream ($format, $base, $with_snapshots) {
    return if $format eq $STREAM && !defined $base && !$with_snapshots;
    die "a Weft storage has only the stream $STREAM, without snapshots\n";
}

sub volume_export ($class, $scfg, $storeid, $output, $volname, $format, $snapshot, $base, $with_snapshots, @) {
    _check_stream($format, $base, $with_snapshots);
    _disks($storeid, $scfg, undef)->write_stream($output, $volname, $snapshot);
    return;
}

sub volume_import ($class, $scfg, $storeid, $input, $volname, $format, $snapshot, $base, $with_snapshots, $may_rename = 0, @) {
    _check_stream($format, $base, $with_snapshots);
    # Other storages put a linked clone's template, or the guest's directory, before the name.
    my ($name, $vmid, $is_template) = _parse($volname =~ s{\A.*/}{}r =~ s/[.]raw\z//r);
    my $disks = _disks($storeid, $scfg, undef);
    my $plain = $name =~ s/\Abase-/vm-/r;
    if (any { $_->{name} eq $name || $_->{name} eq $plain } _disks($storeid, $scfg)->list) {
        die "disk $name exists on storage $storeid\n" if !$may_rename;
        $plain = $class->find_free_diskname($storeid, $scfg, $vmid, 'raw');
    }
    $disks->read_stream($input, $plain);
    return "$storeid:" . ($is_template ? $class->create_base($storeid, $scfg, $plain) : $plain);
}

1;
