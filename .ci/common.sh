# shellcheck shell=bash
# What the scripts in .ci share. Sourced from the repository's root.
export CARGO_TERM_COLOR=never
# Binaries are expected where the repository's own settings put them.
unset CARGO_TARGET_DIR RUSTFLAGS

# section NAME: prints the time that the previous section took, and starts the next.
section() {
  end_section
  section_name=$*
  section_start=$SECONDS
  printf '\n=== %s\n' "$section_name"
}

end_section() {
  [ -z "${section_name:-}" ] || printf -- '--- %s: %s s\n' "$section_name" $((SECONDS - section_start))
  section_name=
}

# Tests on real agents mostly wait for timers, so three of them run on two cores.
share_cores_among_tests() { export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((3 * $(nproc) / 2))}; }

# without_extra_programs COMMAND...: the tests that Cargo starts find only Rust and Debian's essential programs, as on a
# fresh machine.
without_extra_programs() (
  programs=$PWD/build/essential
  mkdir -p "$programs"
  dpkg-query --show --showformat '${Essential} ${Package}\n' | sed -n 's/^yes //p' | xargs dpkg --listfiles |
    grep -E '^(/usr)?/bin/[^/]+$' | xargs -d '\n' -n 1 ln -sf -t "$programs"
  host=$(rustc --print host-tuple | tr a-z- A-Z_)
  export "CARGO_TARGET_${host}_RUNNER=env PATH=$programs:$(rustc --print sysroot)/bin"
  "$@"
)

# tests_of PART: prints the names of the tests that are marked `#[ignore = ".ci/full PART"]`. PART is a regular expression.
tests_of() {
  git grep --untracked -h -A3 -E "^ *#\[ignore = \"\.ci/full ($1)[\":]" -- '*.rs' |
    awk '/#\[ignore/ { marked = 1 } marked && match($0, /fn [a-z0-9_]+/) { print substr($0, RSTART + 3, RLENGTH - 3); marked = 0 }'
}

# skip_tests_of PART: prints the options that make a test binary skip those tests.
skip_tests_of() { tests_of "$1" | sed 's/^/--skip=/'; }

# need COMMAND PACKAGE: installs the Debian package unless the command exists.
need() {
  command -v "$1" > /dev/null && return
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$2"
}

# Builds weft, sim, chaos, weft-chaos and guest into build/debug. The features are those of the test build.
build_tools() { cargo build --workspace --bins --locked --quiet; }

# python_tools NAME REQUIREMENT...: installs them into a virtual environment of that name, and puts that on the path.
python_tools() {
  local environment=$PWD/build/python/$1
  shift
  python3 -c 'import ensurepip' 2> /dev/null || need ensurepip python3-venv
  [ -x "$environment/bin/pip" ] || python3 -m venv "$environment"
  "$environment/bin/pip" install --quiet --disable-pip-version-check "$@"
  PATH=$environment/bin:$PATH
}

# conda_tools NAME PACKAGE...: the same for programs from conda-forge.
conda_tools() {
  local prefix=$PWD/build/conda/$1
  shift
  [ -d "$prefix/bin" ] || micromamba create -y -q -p "$prefix" -c conda-forge --override-channels "$@"
  PATH=$prefix/bin:$PATH
}

# cargo_tool CRATE VERSION: the same for a program from crates.io. It is barely optimised, since it runs only briefly.
cargo_tool() {
  local prefix=$PWD/build/tools/$1-$2
  [ -x "$prefix/bin/$1" ] ||
    CARGO_PROFILE_RELEASE_OPT_LEVEL=1 CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 \
      cargo install --quiet --locked --root "$prefix" "$1@$2"
  PATH=$prefix/bin:$PATH
}

# prebuilt_tool CRATE VERSION: installs conda-forge's build of a program, or compiles it where there is no micromamba.
prebuilt_tool() {
  if command -v micromamba > /dev/null; then
    conda_tools "$1-$2" "$1=$2"
  else
    cargo_tool "$1" "$2"
  fi
}

# check_out COMMIT DIRECTORY: replaces the directory with a checkout of an earlier commit.
check_out() {
  git cat-file -e "$1^{commit}" || {
    echo "commit $1 is not in this clone; run \`git fetch --unshallow\`" >&2
    exit 1
  }
  rm -rf "$2"
  git clone --quiet --shared --no-checkout . "$2"
  git -C "$2" checkout --quiet --detach "$1"
}

# as_clippy COMMAND...: runs the command in the environment of `cargo clippy -- -D warnings`. Cargo then lints each crate
# of Weft that it compiles, and reuses the results of `cargo clippy`.
as_clippy() {
  RUSTC_WORKSPACE_WRAPPER=$(realpath "$(rustc --print sysroot)/bin/clippy-driver") \
  CLIPPY_ARGS=${CLIPPY_ARGS--D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__} "$@"
}

# check_parts PART...: exits unless each argument has a function `part_PART`.
check_parts() {
  local part
  for part in "$@"; do
    declare -F "part_$part" > /dev/null || {
      # shellcheck disable=SC2153
      echo "there is no part \`$part\`; the parts are: ${PARTS[*]}" >&2
      exit 2
    }
  done
}

# run_parts PART...: calls the function `part_PART` for each argument, or for each of PARTS if there is none.
run_parts() {
  local part
  [ $# -gt 0 ] || set -- "${PARTS[@]}"
  check_parts "$@"
  for part in "$@"; do
    section "$part"
    "part_$part"
  done
  end_section
}
