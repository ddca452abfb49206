# shellcheck shell=bash
# Runs the parts of .ci/full, and records which have passed on which source. The records outlive the checkout.
RECORDS=${XDG_CACHE_HOME:-$HOME/.cache}/weft/passed
# The exit status of a part that this machine cannot run.
NOT_RUN=77

# Prints the Git tree of the working directory, with its uncommitted and untracked files.
source_tree() (
  scratch=$(mktemp -d)
  trap 'rm -rf "$scratch"' EXIT
  export GIT_INDEX_FILE=$scratch/index
  git read-tree HEAD && git add --all && git write-tree
)

# remaining_parts PART...: prints those that have not passed on this source.
remaining_parts() {
  local part tree
  tree=$(source_tree)
  for part in "$@"; do
    [ -e "$RECORDS/$tree/$part" ] || echo "$part"
  done
}

# print_records PART...: prints whether each has passed on this source, or else its last pass on another.
print_records() {
  local part tree record last
  tree=$(source_tree)
  for part in "$@"; do
    last=
    for record in "$RECORDS"/*/"$part"; do
      if [[ -e $record && (-z $last || $record -nt $last) ]]; then last=$record; fi
    done
    if [ -e "$RECORDS/$tree/$part" ]; then
      printf '%-13s passed %s\n' "$part" "$(< "$RECORDS/$tree/$part")"
    else
      printf '%-13s remains%s\n' "$part" "${last:+; last passed $(< "$last")}"
    fi
  done
}

# run_and_record PART...: runs each part, also after a failed one, and prints a summary. Fails if a part has failed.
# A pass is not recorded if the source changed meanwhile, or if UNRECORDED gives a reason.
run_and_record() {
  local part tree commit started status result summary='' failed=0
  for part in "$@"; do
    section "$part"
    tree=$(source_tree)
    commit=$(git describe --always --dirty --exclude='*')
    started=$SECONDS
    # In a condition, the subshell would ignore `set -e`.
    set +e
    (set -e; "part_$part")
    status=$?
    set -e
    if [ "$status" -eq "$NOT_RUN" ]; then
      result="not run"
    elif [ "$status" -ne 0 ]; then
      result="FAILED with status $status"
      failed=1
      rm -f "$RECORDS/$tree/$part"
    elif [ -n "${UNRECORDED:-}" ]; then
      result="passed; not recorded, because $UNRECORDED"
    elif [ "$(source_tree)" != "$tree" ]; then
      result="passed; not recorded, because the source changed meanwhile"
    else
      result="passed on $commit in $((SECONDS - started)) s"
      mkdir -p "$RECORDS/$tree"
      echo "${result#passed }" > "$RECORDS/$tree/$part"
    fi
    summary+=$(printf '%-13s %s' "$part" "$result")$'\n'
  done
  end_section
  printf '\n%s' "$summary"
  return "$failed"
}
