# shellcheck shell=bash
# What .ci/run and .ci/full share. Sourced from the repository's root.
export CARGO_TERM_COLOR=never
if [ -n "${CI:-}" ]; then
  # A clean clone is built once. One codegen unit is less work in all, and there are more crates than cores.
  export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=1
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
