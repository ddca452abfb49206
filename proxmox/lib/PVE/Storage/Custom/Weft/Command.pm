package PVE::Storage::Custom::Weft::Command;

# Runs `weft` for one storage. All commands of an object share one deadline.
#
# The module uses no alarm, because Proxmox's storage lock has its own alarm. No shell reads an argument.

use v5.36;

use IO::Select;
use JSON        qw(decode_json);
use List::Util  qw(max);
use POSIX       ();
use Time::HiRes qw(clock_gettime CLOCK_MONOTONIC);

my $PROGRAM = '/usr/bin/weft';

my $NOT_FOUND   = 3;
my $REFUSED     = 4;
my $UNREACHABLE = 5;
my $CHUNK_BYTES = 1 << 20;

# A scope stops in the reverse order: after this server's guests, and before its agent and its network.
my @SCOPE = (
    qw(systemd-run --quiet --scope --collect),
    '--property=Before=pve-guests.service pve-ha-lrm.service',
    '--property=After=weft.service network.target', q{--},
);

sub now () {
    return clock_gettime(CLOCK_MONOTONIC);
}

# `seconds` is undefined for no deadline, and `credential` for an open cluster. With `waits_for_cluster`, a command is repeated
# until the deadline while Weft is starting.
sub new ($class, %options) {
    my $deadline = defined $options{seconds} ? now() + $options{seconds} : undef;
    return bless { %options, deadline => $deadline }, $class;
}

# Returns what `weft --json @arguments` has printed, or dies with the command's message.
sub run ($self, @arguments) {
    return $self->_result($self->_complete({}, @arguments));
}

# Like `run`, but returns undef if the named object does not exist.
sub run_unless_missing ($self, @arguments) {
    my $ended = $self->_complete({}, @arguments);
    return $ended->{status} >> 8 == $NOT_FOUND ? undef : $self->_result($ended);
}

# Like `run`, but returns undef if Weft refuses the request.
sub run_unless_refused ($self, @arguments) {
    my $ended = $self->_complete({}, @arguments);
    return $ended->{status} >> 8 == $REFUSED ? undef : $self->_result($ended);
}

# Like `run`, but returns undef if the error has one of the `@$codes`.
sub run_unless_error ($self, $codes, @arguments) {
    my $ended = $self->_complete({}, @arguments);
    my $code  = $ended->{status} >> 8 == $REFUSED ? decode_json($ended->{output})->{code} : q{};
    return (grep { $_ eq $code } @{$codes}) ? undef : $self->_result($ended);
}

# Like `run`, for a command that leaves a process behind. In a scope of its own, that process outlives the caller's service.
# After a refusal the command is repeated with the option that `$remedy` returns.
sub run_in_scope ($self, $remedy, @arguments) {
    my @scope = -d '/run/systemd/system' ? @SCOPE : ();
    my $run   = sub (@more) { $self->_complete({ wrapper => \@scope }, @arguments, @more) };
    my $ended = $run->();
    return $self->_result($ended->{status} >> 8 == $REFUSED ? $run->($remedy->()) : $ended);
}

# Runs a command whose standard output is the handle `$output`.
sub run_into ($self, $output, @arguments) {
    $self->_check($self->_wait($self->_start({ output => $output }, @arguments)));
    return;
}

# Like `run`, for a command whose standard input is the handle `$input`.
sub run_from ($self, $input, @arguments) {
    return $self->_result($self->_wait($self->_start({ input => $input }, '--json', @arguments)));
}

# Whether a command has failed only because Weft has no leader yet, or does not serve the volume yet.
sub _is_early ($ended) {
    my $status = $ended->{status} >> 8;
    return $status == $UNREACHABLE || $status == $REFUSED && decode_json($ended->{output})->{code} eq 'not_served';
}

sub _complete ($self, $options, @arguments) {
    my $attempt = sub { $self->_wait($self->_start($options, '--json', @arguments)) };
    my $ended   = $attempt->();
    while ($self->{waits_for_cluster} && _is_early($ended)) {
        $self->{last_error} = $ended->{errors};
        Time::HiRes::sleep(1);
        $ended = $attempt->();
    }
    return $ended;
}

# A container's hooks run in a private mount namespace, and a FUSE file that is mounted there would be lost to all other callers.
sub _in_first_namespace () {
    my $first = readlink '/proc/1/ns/mnt';
    return !defined $first || $first eq readlink '/proc/self/ns/mnt' ? () : qw(nsenter --mount=/proc/1/ns/mnt --);
}

sub _start ($self, $options, @arguments) {
    my @command = (_in_first_namespace(), @{ $options->{wrapper} // [] }, $PROGRAM, "--cluster=$self->{cluster}");
    push @command, "--credential=$self->{credential}" if defined $self->{credential};
    pipe my $output, my $output_writer or die "cannot create a pipe: $!\n";
    pipe my $errors, my $errors_writer or die "cannot create a pipe: $!\n";
    my $id = fork // die "cannot start $PROGRAM: $!\n";
    if ($id == 0) {
        local %ENV = (PATH => '/usr/sbin:/usr/bin:/sbin:/bin', HOME => '/nonexistent');
        # Proxmox's daemons may have tied or closed Perl's standard handles.
        my $input = $options->{input} ? fileno $options->{input} : POSIX::open('/dev/null');
        POSIX::dup2($input,                                       0);
        POSIX::dup2(fileno($options->{output} // $output_writer), 1);
        POSIX::dup2(fileno $errors_writer,                        2);
        eval { exec { $command[0] } @command, @arguments } or syswrite $errors_writer, "cannot run $command[0]: $@$!";
        POSIX::_exit(127);
    }
    close $output_writer;
    close $errors_writer;
    return bless { id => $id, owner => $$, output => $output, errors => $errors },
        'PVE::Storage::Custom::Weft::Command::Process';
}

# Returns the exit status of a process, and what the process has printed.
sub _wait ($self, $process) {
    my %text = (output => q{}, errors => q{});
    my $open = IO::Select->new(map { [$process->{$_}, $_] } keys %text);
    while ($open->count) {
        my $seconds = defined $self->{deadline} ? max(0, $self->{deadline} - now()) : undef;
        if (defined $seconds && $seconds == 0) {
            die "Weft was not ready within $self->{seconds} s: " . ($self->{last_error} =~ s/\s+\z//r) . "\n" if $self->{last_error};
            die "Weft at $self->{cluster} has not replied within $self->{seconds} s; "
                . "run `weft --cluster $self->{cluster} health`\n";
        }
        for my $ready ($open->can_read($seconds)) {
            my ($handle, $name) = @{$ready};
            my $count = sysread $handle, $text{$name}, $CHUNK_BYTES, length $text{$name};
            $open->remove($ready) if !$count && (defined $count || !$!{EINTR});
        }
    }
    local $? = 0;
    waitpid delete $process->{id}, 0;
    return { %text, status => $? };
}

sub _check ($self, $ended) {
    my $errors = $ended->{errors} =~ s/\s+\z//r;
    die(($errors || "weft has ended with the status $ended->{status}") . "\n") if $ended->{status} != 0;
    warn "$_\n" for grep { /warning/ } split /\n/, $errors;
    return;
}

sub _result ($self, $ended) {
    $self->_check($ended);
    return decode_json($ended->{output});
}

package PVE::Storage::Custom::Weft::Command::Process {    ## no critic (ProhibitMultiplePackages)

    # A command must not change a volume after its caller has given up and released the storage lock.
    sub DESTROY ($self) {
        return if !$self->{id} || $self->{owner} != $$;
        local ($?, $!) = (0, 0);
        kill 'KILL', $self->{id};
        # A process that waits in the kernel ends later.
        for (1 .. 20) {
            last if waitpid $self->{id}, POSIX::WNOHANG;
            Time::HiRes::sleep(0.05);
        }
        return;
    }
}

1;
