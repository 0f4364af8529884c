# shellcheck shell=bash
# Selects the adapters that a change can affect, because each one's search takes over 10 minutes.

adapters=(consul kubernetes zookeeper)

# The library's code that no adapter runs.
unused_by_adapters=(
    src/backend/{redis,etcd,postgres,throttle}
    src/backend/store/{mysql,sqlite}
    src/{bin,manual,sim}
    '*.md'
)

# Succeeds if adapter $1, its dependencies or the code that it runs on has changed since commit $2,
# or if that commit is unknown. A new version number of our own crates is no change.
adapter_has_changed() {
    local paths=(Cargo.toml src stores) other changes
    for other in "${adapters[@]}"; do
        [[ $other == "$1" ]] || paths+=(":!stores/$other")
    done
    paths+=("${unused_by_adapters[@]/#/:!}")

    # A dependency's new version also changes its checksum in the lock file.
    changes=$(git diff -I '^version = ' -I '^quorumlock = ' "$2" -- "${paths[@]}" 2>/dev/null) || return 0
    changes+=$(git ls-files --others --exclude-standard -- "${paths[@]}")
    [[ -n $changes ]]
}
