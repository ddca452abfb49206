package TestCluster;

# A secure Weft cluster of one agent. `proxmox/check` provides the namespaces.

use v5.36;

use Exporter qw(import);
use Fcntl    qw(O_RDWR O_RDONLY);
use File::Temp;
use JSON        qw(decode_json);
use POSIX       ();
use Test::More  ();
use Time::HiRes qw(sleep);

our @EXPORT_OK = qw(weft fails_with slurp write_at read_at);

our $ADDRESS = '127.0.0.1:7420';

my ($program) = ($ENV{WEFT} // die "run proxmox/check\n") =~ /(.+)/;
my $directory = File::Temp->newdir;
my $main      = $$;
my $agent;

## no critic (RequireLocalizedPunctuationVars)
@ENV{qw(PATH XDG_CONFIG_HOME)} = ('/usr/sbin:/usr/bin:/sbin:/bin', "$directory");
## use critic
delete @ENV{qw(IFS CDPATH ENV BASH_ENV WEFT_CLUSTER WEFT_CREDENTIAL)};

sub directory () { return "$directory" }
sub agent ()     { return $agent }

sub slurp ($path) {
    open my $file, '<:raw', $path or die "$path: $!\n";
    local $/ = undef;
    my $contents = <$file>;
    close $file;
    return $contents;
}

sub spew ($path, $contents) {
    open my $file, '>:raw', $path or die "$path: $!\n";
    print {$file} $contents;
    close $file or die "$path: $!\n";
    return;
}

# Runs a command as the cluster's administrator.
sub weft (@arguments) {
    open my $output, '-|', $program, '--json', @arguments or die "$program: $!\n";
    my $text = do { local $/ = undef; <$output> };
    close $output or die "weft @arguments: $text\n";
    return decode_json($text);
}

sub wait_until ($condition) {
    for (1 .. 1200) {
        return if eval { $condition->() };
        sleep 0.25;
    }
    die "the condition never held: $@\n";
}

# Starts the cluster, and returns the file of a volume operator's credential.
sub start () {
    my @drives = map { "$directory/drive$_" } 1 .. 3;
    system('truncate', '--size=1G', @drives) == 0 or die "cannot create the drives\n";
    spew("$directory/keys", '5a' x 32);
    chmod 0600, "$directory/keys";
    my @files = ("--config=$directory/agent.toml", "--data-dir=$directory/data", "--key-file=$directory/keys");
    weft(qw(setup --no-start --name=n1 --address=127.0.0.1), @files, map { "--drive=$_" } @drives);
    $agent = fork // die "fork: $!\n";
    if (!$agent) {
        open STDERR, '>',  "$directory/log" or POSIX::_exit(1);
        open STDOUT, '>&', \*STDERR         or POSIX::_exit(1);
        exec $program, 'agent', "--config=$directory/agent.toml" or POSIX::_exit(1);
    }
    wait_until(sub { weft(qw(init --secure --voters=1 --name=test), "--agent=$ADDRESS") });
    wait_until(sub { weft('status')->{drives_online} == 3 });
    weft(qw(credential create pve --role=volume-operator --pool=default), "--out=$directory/pve.pem");
    return "$directory/pve.pem";
}

END {
    local $? = $?;
    if ($agent && $$ == $main) {
        # A loop device outlives the namespaces.
        kill 'CONT', $agent;
        for my $link (glob '/dev/weft/*') {
            eval { weft(qw(volume unmap --force), $link =~ m{([^/]+)\z}) } or Test::More::diag($@);
        }
        kill 'KILL', $agent;
        waitpid $agent, 0;
    }
}

sub fails_with ($pattern, $action, $name) {
    local $Test::Builder::Level = $Test::Builder::Level + 1;
    return Test::More::like(eval { $action->(); 'it succeeded' } // $@, $pattern, $name);
}

sub write_at ($path, $offset, $text) {
    sysopen my $device, $path, O_RDWR or die "$path: $!\n";
    sysseek $device, $offset, 0;
    syswrite $device, $text or die "$path: $!\n";
    require IO::Handle;
    $device->sync or die "$path: $!\n";
    return close $device;
}

sub read_at ($path, $offset, $length) {
    sysopen my $device, $path, O_RDONLY or die "$path: $!\n";
    sysseek $device, $offset, 0;
    sysread $device, my $text, $length or die "$path: $!\n";
    return $text;
}

1;
