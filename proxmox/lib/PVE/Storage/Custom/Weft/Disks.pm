package PVE::Storage::Custom::Weft::Disks;

# The disks of one storage, as volumes of a Weft cluster and as devices of this server.
#
# The disk vm-100-disk-0 is the volume PREFIX.vm-100-disk-0, and the device /dev/weft/STORAGE.vm-100-disk-0. Proxmox's daemons
# run in taint mode, so every value from a file or a command passes through a pattern here.

use v5.36;

use PVE::Storage::Custom::Weft::Command;
use PVE::Storage::Custom::Weft::Usage;

my $CREDENTIALS = '/etc/pve/priv/storage';
my $DEVICES = '/dev/weft';
my $MIB     = 1 << 20;

# The snapshot that has a template's contents. Proxmox allows no dot in the name of a user's snapshot.
my $BASE = 'pve.template';

# The label of a disk whose space this plugin has guaranteed. An operator's own guarantee lacks it.
my $NEW = 'proxmox-new';

# The cluster level that has guarantees.
my $GUARANTEES_LEVEL = 9;

my $DISK = qr/(vm|base)-([1-9][0-9]*)-[\w-]+/a;

# The values of storage.cfg. Each pattern is also a pattern of Proxmox's schema.
our %PATTERNS = (
    'weft-cluster'    => '[\w.:\[\]-]+(?:,[\w.:\[\]-]+)*',
    'weft-credential' => '/[^\n]+',
    'weft-prefix'     => '[A-Za-z0-9][A-Za-z0-9_-]{0,47}',
    'weft-ec'         => '[0-9]{1,2}\+[1-9]',
);

sub checked ($what, $value, $pattern) {
    return $1 if ($value // q{}) =~ /\A($pattern)\z/a;
    die "invalid $what '" . ($value // q{}) . "'\n";
}

sub number ($value) {
    return 0 + checked('number from Weft', $value // 0, '[0-9]+');
}

# Returns the disk's name, its guest, and whether the disk is a template's.
sub parse ($name) {
    return ($1, $3, $2 eq 'base') if $name =~ /\A($DISK)\z/;
    die "'$name' is no name of a Weft disk, which has the form vm-ID-NAME, with letters, digits, - and _\n";
}

sub new ($class, $storeid, $scfg, $seconds, %patience) {
    $storeid = checked('storage ID', $storeid, '[\w.-]+');
    my %settings;
    for my $key (grep { defined $scfg->{$_} } keys %PATTERNS) {
        $settings{$key} = checked("$key of storage $storeid", $scfg->{$key}, $PATTERNS{$key});
    }
    for my $key (grep { defined $scfg->{$_} } qw(pool weft-compression weft-attach weft-transport weft-digests)) {
        $settings{$key} = checked("$key of storage $storeid", $scfg->{$key}, '[\w.-]+');
    }
    for my $key (grep { !defined $settings{$_} } qw(weft-cluster weft-prefix)) {
        die "storage $storeid has no $key; add it to /etc/pve/storage.cfg\n";
    }
    my $usual = "$CREDENTIALS/$storeid.weft.pem";
    my $weft  = PVE::Storage::Custom::Weft::Command->new(
        cluster    => $settings{'weft-cluster'},
        credential => $settings{'weft-credential'} // (-e $usual ? $usual : undef),
        seconds    => $seconds,
        %patience,
    );
    my %own = (storeid => $storeid, weft => $weft, encrypt => $scfg->{'weft-encrypt'});
    return bless { pool => 'default', %settings, %own }, $class;
}

sub _suffix ($snapshot) {
    return length $snapshot ? '@' . checked('snapshot name', $snapshot, '[\w.-]+') : q{};
}

# Returns the name in Weft of a disk, or of its snapshot.
sub _volume ($self, $name, $snapshot = undef) {
    return "$self->{'weft-prefix'}." . (parse($name))[0] . _suffix($snapshot);
}

# Like `_volume`, but a template's disk is its read-only snapshot. A restored or promoted template gets that snapshot here.
sub _contents ($self, $name, $snapshot = undef) {
    return $self->_volume($name, $snapshot) if length $snapshot || !(parse($name))[2];
    if (!$self->snapshots($name)->{$BASE} && !eval { $self->take_snapshot($name, $BASE); 1 }) {
        my $error = $@ =~ s/\s+\z//r;
        # Another server may have been quicker.
        $self->snapshots($name)->{$BASE} or die "$error\n";
    }
    return $self->_volume($name, $BASE);
}

sub _device_name ($self, $name, $snapshot) {
    return "$self->{storeid}." . (parse($name))[0] . _suffix($snapshot);
}

sub path ($self, $name, $snapshot = undef) {
    return "$DEVICES/" . $self->_device_name($name, $snapshot);
}

# Returns those of `@keys` that the storage sets, as options of `weft`.
sub _options ($self, @keys) {
    return map { '--' . s/\Aweft-//r . "=$self->{$_}" } grep { defined $self->{$_} } @keys;
}

sub _creation_options ($self) {
    return ($self->_options(qw(pool weft-ec weft-compression)), $self->{encrypt} ? '--encrypt' : ());
}

sub whole_mebibytes ($bytes) {
    my $count = int((checked('size', int $bytes, '[0-9]+') + $MIB - 1) / $MIB);
    return ($count || 1) * $MIB;
}

# Returns the total, the free and the used bytes of the pool. Guaranteed space counts as used.
sub space ($self) {
    my ($pool) = grep { ($_->{name} // q{}) eq $self->{pool} } @{ $self->{weft}->run('status')->{pools} };
    die "Weft has no pool '$self->{pool}' that the credential may use; see `weft pool list`\n" if !$pool;
    my $free = number($pool->{free_for_hosts_bytes});
    my $used = number($pool->{stored_bytes}) + number($pool->{guaranteed_bytes});
    return ($free + $used, $free, $used);
}

sub identity ($self) {
    return checked('cluster ID', $self->{weft}->run('status')->{cluster}, '[\w-]+') . "/$self->{'weft-prefix'}";
}

sub _describe ($name, $info) {
    return {
        name => $name,
        vmid => 0 + (parse($name))[1],
        size => number($info->{size_bytes}),
        used => number($info->{logical_bytes}),
    };
}

# Returns the information on the disks by their names. It covers every pool that the credential may use, because an
# administrator may have moved a disk.
sub _infos ($self, @options) {
    my @infos = grep { $_->{state} ne 'deleting' } map { $_->{info} } @{ $self->{weft}->run(qw(volume list), @options) };
    return map { $_->{name} =~ /\A\Q$self->{'weft-prefix'}\E[.]($DISK)\z/ ? ("$1" => $_) : () } @infos;
}

sub list ($self) {
    my %infos = $self->_infos;
    return map { _describe(checked('disk', $_, $DISK), $infos{$_}) } sort keys %infos;
}

sub show ($self, $name) {
    return _describe($name, $self->{weft}->run(qw(volume show), $self->_volume($name))->{info});
}

# Returns the times of a disk's snapshots by their names, without Weft's own snapshots.
sub snapshots ($self, $name) {
    my @own = grep { !$_->{internal} } @{ $self->{weft}->run(qw(snapshot list), $self->_volume($name)) };
    return { map { checked('snapshot name', $_->{name}, '[\w.-]+') => $_ } @own };
}

sub _create_arguments ($self, $name, $bytes) {
    return (qw(volume create), $self->_volume($name), '--size=' . whole_mebibytes($bytes), '--block-bytes=512', $self->_creation_options);
}

sub create_thin ($self, $name, $bytes) {
    $self->{weft}->run($self->_create_arguments($name, $bytes));
    return;
}

# Proxmox copies a stopped guest's disk through the page cache, and never syncs. So it would not notice that the pool fills up,
# and might delete the source. A disk that does not fit is refused, unless it `$may_exceed` the free space.
sub create_guaranteed ($self, $name, $bytes, $may_exceed) {
    my @arguments = ($self->_create_arguments($name, $bytes), '--guarantee', "--label=$NEW=true");
    return if $self->{weft}->run_unless_refused(@arguments);
    if (number($self->{weft}->run(qw(upgrade status))->{level}) < $GUARANTEES_LEVEL) {
        $may_exceed ||= $bytes <= ($self->space)[1];
    } else {
        $self->end_guarantees;
        return if $self->{weft}->run_unless_refused(@arguments);
    }
    return $self->create_thin($name, $bytes) if $may_exceed;
    return if $self->{weft}->run_unless_error([qw(no_room needs_level)], @arguments);
    my ($wanted_mib, $free_mib) = (whole_mebibytes($bytes) / $MIB, int(($self->space)[1] / $MIB));
    die "a disk of $wanted_mib MiB exceeds the space that pool $self->{pool} can guarantee ($free_mib MiB are free); create a smaller "
        . "disk and resize it, or run `pvesm set $self->{storeid} --weft-oversize 1`\n";
}

sub _end_guarantee ($self, $name) {
    $self->{weft}->run_unless_missing(qw(volume set), $self->_volume($name), '--guarantee=false', "--unlabel=$NEW");
    return;
}

# Makes each new disk thin whose guest has started, or which has been written and closed.
sub end_guarantees ($self) {
    my %infos = $self->_infos("--selector=$NEW=true");
    for my $name (sort keys %infos) {
        next if PVE::Storage::Custom::Weft::Usage::is_being_filled((parse($name))[1]);
        my ($info, $path) = ($infos{$name}, $self->path($name));
        # The server that has mapped the disk decides.
        next if @{ $info->{allowed_hosts} } && !-e $path;
        my $user = -e $path ? PVE::Storage::Custom::Weft::Usage::user_of($path) : undef;
        $self->_end_guarantee($name) if $user ? $user eq 'guest' : number($info->{logical_bytes});
    }
    return;
}

sub clone ($self, $template, $name) {
    $self->{weft}->run(qw(volume clone), $self->_contents($template), $self->_volume($name), $self->_creation_options);
    return;
}

# A rollback leaves a disk its `$real` size, and gives a container the smaller file system and configuration of its snapshot. That
# smaller size is reported, or Proxmox would refuse to grow the file system again.
sub usable_size ($self, $name, $real) {
    my $configured = PVE::Storage::Custom::Weft::Usage::size_in_container((parse($name))[1], "$self->{storeid}:$name");
    return $configured && whole_mebibytes($configured) < $real ? whole_mebibytes($configured) : $real;
}

# Returns the new size. A guest that runs on this server can use that size at once.
sub grow ($self, $name, $bytes) {
    my $size = whole_mebibytes($bytes);
    my $real = $self->show($name)->{size};
    if ($size < $real && $size > $self->usable_size($name, $real)) {
        warn "disk $name has had $real bytes since before its rollback, and keeps them\n";
        $size = $real;
    }
    $self->{weft}->run(qw(volume resize), $self->_volume($name), "--size=$size");
    $self->activate($name) if -e $self->path($name);
    return $size;
}

# A former disk of this name may still be mapped here, because Proxmox frees a disk on one server only.
#
# If another server is attached, the two share the disk for as long as Proxmox gives it to both, as in a live migration.
# Otherwise that server has failed.
sub activate ($self, $name, $snapshot = undef) {
    my @options = ('--as=' . $self->_device_name($name, $snapshot), '--replace');
    push @options, $self->_options(qw(weft-attach weft-transport weft-digests));
    my $remedy = sub {
        my $is_shared = PVE::Storage::Custom::Weft::Usage::is_disk_of_other_server("$self->{storeid}:$name");
        return $is_shared || $self->_is_in_use_here($name) ? '--shared' : '--take-over';
    };
    $self->{weft}->run_in_scope($remedy, qw(volume map), $self->_contents($name, $snapshot), @options);
    return $self->path($name, $snapshot);
}

# Whether a guest of this server runs on the disk. That guest may be migrating away.
sub _is_in_use_here ($self, $name) {
    my $path = $self->path($name);
    return -e $path && (PVE::Storage::Custom::Weft::Usage::user_of($path) // q{}) eq 'guest';
}

# Names only the device, which may belong to a former disk of this name.
sub deactivate ($self, $name, $snapshot = undef) {
    return if !-l $self->path($name, $snapshot);
    $self->{weft}->run_unless_missing(qw(volume unmap), $self->_device_name($name, $snapshot));
    return;
}

# Takes a disk and its snapshots away from this server.
sub _release ($self, $name) {
    my $path = $self->path($name);
    $self->deactivate($name, s/.*@//r) for glob "$path\@*";
    $self->deactivate($name);
    return;
}

sub free ($self, $name) {
    $self->_release($name);
    my $volume = $self->_volume($name);
    if (!$self->{weft}->run_unless_missing(qw(volume delete --force), $volume)) {
        warn "nothing was freed: the volume $volume has gone, or lies in a pool that the credential may not use\n";
    }
    return;
}

# Returns the options that name the attached hosts of a disk.
sub _hosts ($self, $name) {
    my $info = $self->{weft}->run(qw(volume show), $self->_volume($name))->{info};
    return map { '--host=' . checked('NQN', $_, '.+') } @{ $info->{allowed_hosts} };
}

# A replica keeps its name, under which the second site would give the disk to the former guest.
sub _check_not_replicated ($self, $name) {
    if ($self->{weft}->run(qw(volume show), $self->_volume($name))->{info}{replication}) {
        die "disk $name is replicated, so it must keep its name; end its replication at both sites first\n";
    }
    return;
}

sub move ($self, $name, $new_name) {
    $self->_check_not_replicated($name);
    $self->_release($name);
    $self->{weft}->run(qw(volume rename), $self->_volume($name), $self->_volume($new_name));
    return;
}

# The snapshot comes before the rename, so that an interrupted call can be repeated.
sub make_template ($self, $name, $new_name) {
    $self->_check_not_replicated($name);
    $self->_release($name);
    $self->_end_guarantee($name) if $self->{weft}->run(qw(volume show), $self->_volume($name))->{info}{labels}{$NEW};
    $self->delete_snapshot($name, $BASE);
    $self->take_snapshot($name, $BASE);
    $self->move($name, $new_name);
    $self->{weft}->run_unless_missing(qw(volume detach), $self->_volume($new_name), $_) for $self->_hosts($new_name);
    return;
}

sub take_snapshot ($self, $name, $snapshot) {
    $self->{weft}->run(qw(snapshot create), $self->_volume($name, $snapshot));
    return;
}

sub delete_snapshot ($self, $name, $snapshot) {
    $self->deactivate($name, $snapshot);
    $self->{weft}->run_unless_missing(qw(snapshot delete --force), $self->_volume($name, $snapshot));
    return;
}

# Weft reverts only a volume without hosts, and a server that has died is still attached. After a failure the hosts get their
# access back.
sub roll_back ($self, $name, $snapshot) {
    my ($weft, $volume) = ($self->{weft}, $self->_volume($name));
    $self->_release($name);
    my @hosts = $self->_hosts($name);
    return if eval {
        $weft->run_unless_missing(qw(volume detach), $volume, $_) for @hosts;
        $weft->run(qw(snapshot revert), $self->_volume($name, $snapshot));
    };
    my $error = $@ =~ s/\s+\z//r;
    for my $host (@hosts) {
        eval { $weft->run(qw(volume attach --shared), $volume, $host) } or $error .= "; to restore access, run `weft volume attach $volume $host`";
    }
    die "$error\n";
}

# Writes the stream `raw+size`: the size as eight little-endian bytes, and then the contents.
sub write_stream ($self, $output, $name, $snapshot) {
    my $size = $self->show($name)->{size};
    if (length $snapshot) {
        my $found = $self->snapshots($name)->{$snapshot} or die "disk $name has no snapshot '$snapshot'\n";
        $size = number($found->{size_bytes});
    }
    (syswrite($output, pack 'Q<', $size) // 0) == 8 or die "cannot write the image: $!\n";
    $self->{weft}->run_into($output, qw(volume export --no-checksum), $self->_contents($name, $snapshot), q{-});
    return;
}

# Creates a disk from the stream `raw+size`. The disk gets its name only when it is complete.
sub read_stream ($self, $input, $name) {
    my $header = q{};
    while (length $header < 8) {
        sysread $input, $header, 8 - length $header, length $header or die "the image lacks its header\n";
    }
    my $bytes = number(unpack 'Q<', $header);
    my $size  = whole_mebibytes($bytes);
    # Without --force, a guest's data that looks like a packed or incomplete image would be refused.
    my @options = (qw(--format=raw --force --no-checksum --block-bytes=512), "--size=$size", $self->_creation_options);
    $self->{weft}->run_from($input, qw(volume import -), $self->_volume($name), "--length=$bytes", @options);
    return;
}

1;
