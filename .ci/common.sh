# shellcheck shell=bash
# What .ci/run and .ci/full share. Sourced from the repository's root.
export CARGO_TERM_COLOR=never
if [ -n "${CI:-}" ]; then
  # A clean clone is built once. One codegen unit is less work in all, and there are more crates than cores. Backtraces
  # keep their function names without debug information.
  export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=1 CARGO_PROFILE_DEV_DEBUG=false
fi
# Binaries are expected where the repository's own settings put them.
unset CARGO_TARGET_DIR RUSTFLAGS

section() { printf '\n=== %s (%s s)\n' "$*" "$SECONDS"; }

# need COMMAND PACKAGE: installs the Debian package unless the command exists.
need() {
  command -v "$1" > /dev/null && return
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$2"
}

# Builds weft, sim, chaos and guest into build/debug, with the features of the test build. `cargo build` would choose
# others, and build every dependency again.
build_tools() { cargo test --workspace --locked --no-run --quiet; }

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
