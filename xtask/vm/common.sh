# shellcheck shell=bash
# Functions for the scripts in the guest and on the host.

# Prints the only code block that contains TEXT: code_block DOCUMENT TEXT
code_block() {
  awk -v text="$2" '
    /^ *```./ { indent = index($0, "`"); block = ""; next }
    /^ *```$/ { if (index(block, text)) { found = block; count++ }; next }
    { block = block substr($0, indent) "\n" }
    END {
      if (count == 1) { printf "%s", found; exit }
      print FILENAME " has " count + 0 " blocks with: " text > "/dev/stderr"; exit 1
    }' "${BASH_SOURCE[0]%/*}/../../docs/$1"
}

# Runs the commands of a guide as they are written: follow DOCUMENT TEXT
follow() {
  local commands
  commands=$(code_block "$@")
  eval "$commands"
}

section() { echo "== $1 (at $SECONDS s)"; }

# Repeats a command until it succeeds, for at most three minutes.
retry() {
  local deadline=$((SECONDS + 180))
  until "$@" >~/attempt 2>&1; do
    ((SECONDS < deadline)) || { cat ~/attempt; return 1; }
    sleep 2
  done
  cat ~/attempt
}

# Compares a command's output: prints EXPECTED COMMAND...
prints() {
  local found
  found=$("${@:2}") || return
  [ "$found" = "$1" ] || { echo "${*:2} printed '$found' instead of '$1'"; return 1; }
}
