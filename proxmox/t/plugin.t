#!/usr/bin/perl -T

# Calls the plugin's methods as Proxmox does, in taint mode, against a real cluster.

use v5.36;

use Cwd          ();
use File::Path   ();
use IO::Handle   ();
use Scalar::Util qw(tainted);
use Test::More;
use TestCluster qw(weft fails_with slurp write_at read_at);

use PVE::Storage;
use PVE::Storage::Custom::WeftPlugin;

my $plugin = 'PVE::Storage::Custom::WeftPlugin';
my $MIB    = 1 << 20;
my $GHOST  = 'nqn.2026-11.io.weft:host:dead:00000000';

my $credential = TestCluster::start();
my $tainted    = substr $ENV{WEFT}, 0, 0;

sub storage ($storeid, %more) {
    my %config = ('weft-cluster' => $TestCluster::ADDRESS, 'weft-credential' => $credential, 'weft-ec' => '2+1');
    %config = (%config, 'weft-attach' => 'fuse', %more);
    my $scfg = $plugin->check_config($storeid, { map { $_ => $config{$_} . $tainted } keys %config }, 1, 1);
    $plugin->on_add_hook($storeid, $scfg);
    return $scfg;
}

my $scfg = storage('fast', 'weft-prefix' => 'pve', 'weft-compression' => 'lz4', 'weft-encrypt' => 1);
my @in   = ('fast', $scfg);
my @of   = ($scfg, 'fast');

sub info ($name) {
    return weft(qw(volume show), "pve.$name")->{info};
}

sub names (@storage) {
    return [sort map { $_->{volid} } @{ $plugin->list_images(@storage) }];
}

sub active ($name, $snapshot = undef) {
    $plugin->activate_volume(@in, $name, $snapshot, {});
    return scalar $plugin->path($scfg, $name, 'fast', $snapshot);
}

subtest 'a storage is shared, and keeps its disks apart from those of other storages' => sub {
    is($plugin->api,    PVE::Storage::APIVER(), 'the API version causes no warning');
    is($scfg->{shared}, 1,                      'shared');
    is($plugin->alloc_image(@in, 100, 'raw', undef, 8 * 1024 + 1), 'vm-100-disk-0', 'first free name');
    my $info = info('vm-100-disk-0');
    is_deeply([@{$info}{qw(size_bytes block_bytes ec compression)}], [9 * $MIB, 512, '2+1', 'lz4'], 'settings');
    ok($info->{encrypted}, 'encrypted');
    is($plugin->alloc_image(@in, 100, 'raw', 'vm-100-state-before_update', 528), 'vm-100-state-before_update', 'memory');

    my $other = storage('fast');
    like($other->{'weft-prefix'}, qr/\Afast-[0-9a-f]{6}\z/, 'a second Proxmox cluster gets its own prefix');
    is($plugin->alloc_image('fast', $other, 100, 'raw', undef, 1024), 'vm-100-disk-0', 'and the same names');
    $plugin->free_image('fast', $other, 'vm-100-disk-0');
    weft(qw(volume create --size=1MiB --ec=2+1), $_) for qw(pve2.vm-100-disk-7 pve.notes pveXvm-100-disk-8);
    is_deeply(names(@in),      ['fast:vm-100-disk-0', 'fast:vm-100-state-before_update'], 'list');
    is_deeply(names(@in, 101), [],                                                        'list of another guest');
    my @status = $plugin->status(@in);
    ok($status[0] > 512 * $MIB && $status[0] == $status[1] + $status[2] && $status[3], 'status');
    my @values = (@status, %{ $plugin->list_images(@in)->[0] }, $plugin->path($scfg, 'vm-100-disk-0', 'fast'));
    is_deeply([grep { tainted($_) } @values], [], 'no result is tainted');
};

subtest 'bad input is refused' => sub {
    fails_with(qr/only the format raw/, sub { $plugin->alloc_image(@in, 100, 'qcow2', undef,           1) }, 'format');
    fails_with(qr/starts with vm-100-/, sub { $plugin->alloc_image(@in, 100, 'raw',   'vm-101-disk-0', 1) }, 'guest');
    fails_with(qr/is taken|exists/,     sub { $plugin->alloc_image(@in, 100, 'raw',   'vm-100-disk-0', 1) }, 'taken');
    fails_with(qr/no name of a Weft disk/, sub { $plugin->path($scfg, $_, 'fast') }, 'name')
        for ('../sda', 'vm-100-a/../b', "vm-100-a\n", 'vm-100-a@b');
    fails_with(qr/no pool 'none'/, sub { storage('slow', pool => 'none') }, 'pool');
    fails_with(qr/exceeds the space .* free/, sub { $plugin->alloc_image(@in, 100, 'raw', undef, 8 << 20) }, 'too large');
    fails_with(qr/cannot shrink/, sub { $plugin->volume_resize(@of, 'vm-100-disk-0', $MIB, 0) }, 'shrinking');
};

subtest 'an open disk grows, and is not taken away' => sub {
    my $path = active('vm-100-disk-0');
    is($path, '/dev/weft/fast.vm-100-disk-0', 'path');
    write_at($path, 512, 'monday');
    open my $guest, '<', $path or die "$path: $!\n";
    is($plugin->volume_resize(@of, 'vm-100-disk-0', 16 * $MIB, 1), 16 * $MIB, 'resize');
    is(0 + sysseek($guest, 0, 2),                                  16 * $MIB, 'the guest sees the size');
    is(scalar $plugin->volume_size_info(@of, 'vm-100-disk-0'),     16 * $MIB, 'size');
    $plugin->volume_snapshot(@of, 'vm-100-disk-0', 'monday');
    my $is_open = qr/in use by process $$ /;
    fails_with($is_open, sub { $plugin->deactivate_volume(@in, 'vm-100-disk-0') },                  'deactivation');
    fails_with($is_open, sub { $plugin->free_image(@in, 'vm-100-disk-0') },                         'free');
    fails_with($is_open, sub { $plugin->volume_snapshot_rollback(@of, 'vm-100-disk-0', 'monday') }, 'rollback');
    close $guest;
    is(read_at($path, 512, 6), 'monday', 'the disk still works');
};

subtest 'a dead server keeps no guest from starting, and no disk from a rollback' => sub {
    $plugin->deactivate_volume(@in, 'vm-100-disk-0');
    is_deeply(info('vm-100-disk-0')->{allowed_hosts}, [], 'deactivation detaches');
    weft(qw(volume attach pve.vm-100-disk-0), "--host=$GHOST");
    write_at(active('vm-100-disk-0'), 512, 'friday');
    is_deeply([grep { $_ eq $GHOST } @{ info('vm-100-disk-0')->{allowed_hosts} }], [], 'activation detaches the dead server');
    weft(qw(volume attach pve.vm-100-disk-0 --shared), "--host=$GHOST");
    $plugin->volume_snapshot(@of, 'vm-100-disk-0', 'friday');
    fails_with(qr/no snapshot 'never'/, sub { $plugin->volume_rollback_is_possible(@of, 'vm-100-disk-0', 'never') }, 'check');
    for my $day (qw(monday friday)) {
        ok($plugin->volume_rollback_is_possible(@of, 'vm-100-disk-0', $day), 'possible');
        $plugin->volume_snapshot_rollback(@of, 'vm-100-disk-0', $day);
        is(read_at(active('vm-100-disk-0'), 512, 6), $day, "rollback to $day");
    }
    is_deeply([sort keys %{ $plugin->volume_snapshot_info(@of, 'vm-100-disk-0') }], [qw(friday monday)], 'snapshots');
};

subtest 'a container is backed up from a read-only snapshot' => sub {
    my $name  = $plugin->alloc_image(@in, 200, 'raw', undef, 32 * 1024);
    my $path  = $plugin->map_volume(@in, $name);
    my $mount = TestCluster::directory() . '/root';
    mkdir $mount;
    is(system("mkfs.ext4 -q $path && mount $path $mount && echo kept > $mount/file && fsfreeze -f $mount"), 0, 'frozen');
    $plugin->volume_snapshot(@of, $name, 'vzdump');
    system "fsfreeze -u $mount && echo later > $mount/file";
    fails_with(qr/in use by a mount/, sub { $plugin->deactivate_volume(@in, $name) }, 'a mounted disk stays');
    system 'umount', $mount;
    my $snapshot = active($name, 'vzdump');
    fails_with(qr/not permitted|Read-only/, sub { write_at($snapshot, 0, 'x') }, 'read-only');
    is(system('mount', '-o', 'ro,noload', $snapshot, $mount), 0,        'mounted');
    is(slurp("$mount/file"),                                  "kept\n", 'contents');
    system 'umount', $mount;
    $plugin->volume_snapshot_delete(@of, $name, 'vzdump');
    ok(!-l $snapshot, 'the device has gone with its snapshot');
    my @warnings;
    local $SIG{__WARN__} = sub ($warning) { push @warnings, $warning };
    $plugin->free_image(@in, $name) for 1 .. 2;
    like("@warnings", qr/\Anothing was freed.*\n\z/, 'only the second deletion warns');
    is_deeply([glob '/dev/weft/*-200-*'], [], 'and with its disk');
};

subtest 'a name never leads to a former disk' => sub {
    my $name = $plugin->alloc_image(@in, 300, 'raw', undef, 1024);
    write_at(active($name), 0, 'former');
    # As another server does it.
    weft(qw(volume rename), "pve.$name", 'pve.vm-301-disk-0');
    is($plugin->alloc_image(@in, 300, 'raw', undef, 1024), $name,    'the name is used again');
    is(read_at(active($name), 0, 6),                       "\0" x 6, 'the new disk is empty');
    is(read_at(active('vm-301-disk-0'), 0, 6),             'former', 'the former disk has its new name');
    is($plugin->rename_volume(@of, 'vm-301-disk-0', 300), 'fast:vm-300-disk-1', 'another owner');
    ok(!-l '/dev/weft/fast.vm-301-disk-0', 'the old name has gone');
    is(read_at(active('vm-300-disk-1'), 0, 6), 'former', 'contents');
};

subtest 'linked clones outlive their template' => sub {
    weft(qw(volume attach pve.vm-300-disk-1 --shared), "--host=$GHOST");
    my $template = $plugin->create_base(@in, 'vm-300-disk-1');
    is_deeply(info($template)->{allowed_hosts}, [], 'no server can write the volume');
    # As after a restore or a failover.
    weft(qw(snapshot delete), 'pve.base-300-disk-1@pve.template');
    is($template, 'base-300-disk-1', 'template');
    ok($plugin->volume_has_feature($scfg, 'clone', 'fast', $template, undef), 'it can be cloned');
    fails_with(qr/not permitted|Read-only/, sub { write_at(active($template), 0, 'x') }, 'and not written');
    my @clones = map { $plugin->clone_image(@of, $template, 400) } 1 .. 2;
    is_deeply(\@clones, [qw(vm-400-disk-0 vm-400-disk-1)], 'clones');
    is(info($clones[0])->{clone_of}, 'pve.base-300-disk-1@pve.template', 'nothing is copied');
    write_at(active($clones[0]), 0, 'own');
    $plugin->free_image(@in, $template, 1);
    is_deeply(names(@in, 300),                             ['fast:vm-300-disk-0'], 'the template has gone');
    is_deeply([map { read_at(active($_), 0, 6) } @clones], [qw(ownmer former)],    'contents');
};

subtest 'a disk is moved in and out' => sub {
    my $file   = TestCluster::directory() . '/stream';
    my $image  = "QFI\xfb" . join q{}, map { pack 'N', $_ } 1 .. 135_167;
    my $import = sub ($stream, $name, $may_rename = 0) {
        TestCluster::spew($file, $stream);
        open my $input, '<:raw', $file or die "$file: $!\n";
        my $volid = $plugin->volume_import(@of, $input, $name, 'raw+size', undef, undef, 0, $may_rename);
        close $input;
        return $volid;
    };
    my $export = sub ($name, $snapshot = undef) {
        open my $output, '>:raw', $file or die "$file: $!\n";
        $plugin->volume_export(@of, $output, $name, 'raw+size', $snapshot, undef, 0);
        close $output;
        return slurp($file);
    };
    my $stream = pack('Q<', length $image) . $image;
    my $padded = pack('Q<', $MIB) . $image . "\0" x ($MIB - length $image);
    fails_with(qr/ends after 540572 of 540672 bytes/, sub { $import->(substr($stream, 0, -100), 'vm-500-disk-0') }, 'a short stream');
    is_deeply([grep { /500/ } map { $_->{info}{name} } @{ weft(qw(volume list)) }], [], 'leaves nothing');
    fails_with(qr/longer than/, sub { $import->("${stream}x", 'vm-500-disk-0') }, 'a long stream');
    is($import->($stream, '500/vm-500-disk-0.raw'), 'fast:vm-500-disk-0', 'import');
    fails_with(qr/exists/, sub { $import->($stream, 'vm-500-disk-0') }, 'no disk is overwritten');
    is($import->($stream, 'base-500-disk-0', 1), 'fast:base-500-disk-1', 'a template, under a free name');
    ok($export->($_) eq $padded, "export of $_") for qw(vm-500-disk-0 base-500-disk-1);
    $plugin->volume_snapshot(@of, 'vm-500-disk-0', 'small');
    $plugin->volume_resize(@of, 'vm-500-disk-0', 2 * $MIB, 0);
    ok($export->('vm-500-disk-0', 'small') eq $padded, 'export of a smaller snapshot');
};

subtest 'an import whose process is killed leaves no disk' => sub {
    pipe my $input, my $sender or die "pipe: $!\n";
    my $importer = fork // die "fork: $!\n";
    if (!$importer) {
        close $sender;
        eval { $plugin->volume_import(@of, $input, 'vm-600-disk-0', 'raw+size', undef, undef, 0, 0) } or diag($@);
        POSIX::_exit(1);
    }
    close $input;
    my $volumes = sub { [grep { /600/ } map { $_->{info}{name} } @{ weft(qw(volume list)) }] };
    print {$sender} pack('Q<', 16 * $MIB), 'x' x (8 * $MIB);
    TestCluster::wait_until(sub { @{ $volumes->() } });
    kill 'KILL', $importer;
    waitpid $importer, 0;
    close $sender;
    TestCluster::wait_until(sub { "@{ $volumes->() }" !~ /importing/ });
    is_deeply($volumes->(), [], 'no volume');
};

subtest 'a refusal leaves other servers attached' => sub {
    my $name = $plugin->alloc_image(@in, 700, 'raw', undef, 1024);
    $plugin->alloc_image(@in, 701, 'raw', undef, 1024);
    $plugin->volume_snapshot(@of, $name, 'held');
    weft(qw(snapshot hold), "pve.$name\@held", 'audit');
    weft(qw(volume attach), "pve.$name",       "--host=$GHOST");
    fails_with(qr/audit/,           sub { $plugin->free_image(@in, $name) },                          'free');
    fails_with(qr/is taken|exists/, sub { $plugin->rename_volume(@of, $name, 701, 'vm-701-disk-0') }, 'rename');
    fails_with(qr/never/,           sub { $plugin->volume_snapshot_rollback(@of, $name, 'never') },   'rollback');
    is_deeply(info($name)->{allowed_hosts}, [$GHOST], 'the other server');
};

subtest 'a command for one volume leaves the device of another volume alone' => sub {
    my $path = active('vm-701-disk-0');
    write_at($path, 0, 'stays');
    my @other = ('pve.vm-700-disk-0', '--as=fast.vm-701-disk-0');
    fails_with(qr/belongs to pve.vm-701-disk-0/, sub { weft(qw(volume unmap --force), @other) }, 'unmap');
    fails_with(qr/\Q$GHOST/, sub { weft(qw(volume map --replace --attach=fuse), @other) }, 'a refused map');
    is(read_at($path, 0, 5), 'stays', 'the device');
};

subtest 'a device that stayed open neither shows nor writes outdated contents' => sub {
    my $name = $plugin->alloc_image(@in, 800, 'raw', undef, 1024);
    my $path = active($name);
    write_at($path, 0, 'monday');
    $plugin->volume_snapshot(@of, $name, 'monday');
    open my $holder, '+<', $path or die "$path: $!\n";    ## no critic (RequireBriefOpen)
    is(read_at($path, 0, 6), 'monday', 'cached');
    # Like another server's write, a write to the loop device's file passes the cache by.
    my ($file) = slurp('/sys/block/' . (Cwd::realpath($path) =~ s{.*/}{}r) . '/loop/backing_file') =~ /(.+)/;
    write_at($file, 0, 'friday' . "\0" x 506);
    is(read_at(active($name), 0, 6), 'friday', 'an activation drops the cache');
    syswrite $holder, 'undone';
    my ($host) = info($name)->{allowed_hosts}[0] =~ /(.+)/;
    weft(qw(volume detach), "pve.$name", "--host=$host");
    weft(qw(snapshot revert), "pve.$name\@monday");
    fails_with(qr/outdated writes/, sub { active($name) }, 'an activation after a rollback elsewhere');
    fails_with(qr/in use/, sub { weft(qw(volume unmap --force), "fast.$name") }, 'the writes are dropped');
    close $holder;
    is(read_at(active($name), 0, 6), 'monday', 'the rollback stays');
};

subtest 'a copy into a pool that fills up is reported' => sub {
    my $name = $plugin->alloc_image('fast', { %{$scfg}, 'weft-oversize' => 1 }, 900, 'raw', undef, 8 << 20);
    my $path = active($name);
    weft(qw(pool set default --quota=1MiB));
    is(system('dd', 'if=/dev/urandom', "of=$path", qw(bs=1M count=256 status=none)), 0, 'the copy notices nothing');
    fails_with(qr/WRITES WERE LOST/, sub { $plugin->deactivate_volume(@in, $name) }, 'the deactivation');
    weft(qw(pool set default --quota=1TiB));
    fails_with(qr/WRITES WERE LOST/, sub { active($name) }, 'the next activation');
    weft(qw(volume set --unlabel=lost-writes), "pve.$name");
    active($name);
    weft(qw(pool set default --quota=1MiB));
    system 'dd', 'if=/dev/urandom', "of=$path", qw(bs=1M count=256 seek=256 status=none);
    fails_with(qr/WRITES WERE LOST/, sub { active($name) }, 'a start after a clone, which deactivates nothing');
    weft(qw(pool set default --quota=1TiB));
    $plugin->free_image(@in, $name);
};

sub configure ($server, $vmid, $text) {
    File::Path::make_path("/etc/pve/nodes/$server/qemu-server");
    TestCluster::spew("/etc/pve/nodes/$server/qemu-server/$vmid.conf", $text);
    return;
}

subtest 'a new disk has its space until it is written and closed, and a fleecing image has none' => sub {
    my $name = $plugin->alloc_image(@in, 910, 'raw', undef, 16 * 1024);
    my $path = active($name);
    my $is_guaranteed = sub { $plugin->status(@in); info($name)->{guarantee} };
    ok($is_guaranteed->(), 'before the copy');
    open my $copier, '+<', $path or die "$path: $!\n";    ## no critic (RequireBriefOpen)
    syswrite $copier, join q{}, map { pack 'N', rand 1 << 32 } 1 .. $MIB;
    $copier->sync;
    TestCluster::wait_until(sub { info($name)->{logical_bytes} });
    ok($is_guaranteed->(), 'during the copy');
    configure('here', 910, "lock: clone\n");
    close $copier;
    ok($is_guaranteed->(), 'between two steps of a clone');
    configure('here', 910, "scsi0: fast:$name\n");
    TestCluster::wait_until(sub { !$is_guaranteed->() });
    is_deeply(info($name)->{labels}, {}, 'the label has gone too');
    $plugin->alloc_image(@in, 910, 'raw', 'vm-910-fleece-0', 8 << 20);
    ok(!info('vm-910-fleece-0')->{guarantee}, 'a fleecing image may exceed the pool');
};

subtest 'a migration shares a disk only until the former server has released it' => sub {
    my $name = $plugin->alloc_image(@in, 920, 'raw', undef, 1024);
    my $hosts = sub { scalar @{ info($name)->{allowed_hosts} } };
    symlink '/etc/pve/nodes/here', '/etc/pve/local';
    weft(qw(volume attach), "pve.$name", "--host=$GHOST");
    configure('there', 920, "scsi0: fast:$name,size=1M\n");
    active($name);
    is($hosts->(), 2, 'the former server keeps its access');
    weft(qw(volume detach), "pve.$name", "--host=$GHOST");
    fails_with(qr/second writer/, sub { weft(qw(volume attach), "pve.$name", '--host=nqn.other') }, 'afterwards');
    $plugin->deactivate_volume(@in, $name);
    configure('there', 920, "[snapshot]\nscsi0: fast:$name,size=1M\n");
    weft(qw(volume attach), "pve.$name", '--host=nqn.other');
    fails_with(qr/in use by nqn.other/, sub { active($name) }, q{an operator's host is not evicted});
};

subtest 'a server with a secret reads that secret from its own file' => sub {
    my ($host) = info('vm-701-disk-0')->{allowed_hosts}[0] =~ /(.+)/;
    $plugin->deactivate_volume(@in, 'vm-701-disk-0');
    my $secrets = weft(qw(host secret generate --mutual), $host);
    fails_with(qr{/etc/weft/host-secrets.json}, sub { active('vm-701-disk-0') }, 'no file');
    mkdir '/etc/weft';
    TestCluster::spew('/etc/weft/host-secrets.json', JSON::encode_json({ %{$secrets}, nqn => $GHOST }));
    fails_with(qr/\Q$GHOST/, sub { active('vm-701-disk-0') }, 'the file of another host');
    TestCluster::spew('/etc/weft/host-secrets.json', JSON::encode_json(weft(qw(host secret show), $host)));
    is(read_at(active('vm-701-disk-0'), 0, 5), 'stays', 'contents');
};

subtest 'a container grows again after a rollback' => sub {
    my $name = $plugin->alloc_image(@in, 930, 'raw', undef, 8 * 1024);
    $plugin->volume_snapshot(@of, $name, 'small');
    $plugin->volume_resize(@of, $name, 16 * $MIB, 0);
    $plugin->volume_snapshot_rollback(@of, $name, 'small');
    configure('here', 930, "scsi0: fast:$name,size=8M\n");
    is(scalar $plugin->volume_size_info(@of, $name), 16 * $MIB, 'a virtual machine sees the whole disk');
    File::Path::make_path('/etc/pve/nodes/here/lxc');
    TestCluster::spew('/etc/pve/nodes/here/lxc/930.conf', "rootfs: fast:$name,size=8M\n[small]\nrootfs: fast:$name,size=1M\n");
    is(scalar $plugin->volume_size_info(@of, $name), 8 * $MIB, 'a container has its configured size');
    is($plugin->volume_resize(@of, $name, 16 * $MIB, 0), 16 * $MIB, 'the former size');
    local $SIG{__WARN__} = sub ($warning) { like($warning, qr/keeps them/, 'with a warning') };
    is($plugin->volume_resize(@of, $name, 12 * $MIB, 0), 16 * $MIB, 'a size in between');
};

subtest 'a disk that a hook has activated in its own mount namespace can be resized' => sub {
    my $name = $plugin->alloc_image(@in, 940, 'raw', undef, 1024);
    my $hook = 'PVE::Storage::Custom::WeftPlugin->activate_volume("fast", {@ARGV}, "vm-940-disk-0")';
    my @perl = ('perl', (map { '-I' . (/(.+)/)[0] } grep { !ref } @INC), qw(-MPVE::Storage -MPVE::Storage::Custom::WeftPlugin -e));
    my @settings = map { $_ => ($scfg->{$_} =~ /(.+)/)[0] } grep { /\Aweft-/ } keys %{$scfg};
    is(system(qw(unshare --mount --propagation slave), @perl, $hook, @settings), 0, 'activation');
    is($plugin->volume_resize(@of, $name, 2 * $MIB, 0), 2 * $MIB, 'resize');
    is(length read_at(scalar $plugin->path($scfg, $name, 'fast'), $MIB, 512), 512, 'the new part');
};

subtest 'an activation waits for a cluster that starts later than Proxmox' => sub {
    my $name = $plugin->alloc_image(@in, 950, 'raw', undef, 1024);
    kill 'STOP', TestCluster::agent();
    my $waker = fork // die "fork: $!\n";
    if (!$waker) {
        # Longer than one command waits.
        sleep 40;
        kill 'CONT', TestCluster::agent();
        POSIX::_exit(0);
    }
    is(read_at(active($name), 0, 2), "\0\0", 'contents');
    waitpid $waker, 0;
};

subtest 'the status ends and says why if Weft does not reply' => sub {
    my %closed = (%{$scfg}, 'weft-cluster' => '127.0.0.1:1');
    fails_with(qr/storage fast: .*127.0.0.1:1/, sub { $plugin->status('fast', \%closed) }, 'no agent');
    kill 'STOP', TestCluster::agent();
    fails_with(qr/storage fast: .*127.0.0.1:7420/, sub { $plugin->status(@in) }, 'an agent that hangs');
    kill 'CONT', TestCluster::agent();
    TestCluster::wait_until(sub { $plugin->status(@in) });
};

done_testing;
