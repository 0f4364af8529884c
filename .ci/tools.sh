# shellcheck shell=bash
# Functions that the stages share.

has() { command -v "$1" >/dev/null; }

step() {
    local started=$SECONDS
    printf '\n==> %s\n' "$*"
    "$@"
    printf '<== %d s (%d s in total)\n' $((SECONDS - started)) "$SECONDS"
}

fail() {
    echo "$1" >&2
    exit 1
}

# Prints the last commit in the table of versions.
previous_release() {
    # shellcheck disable=SC2016 # the backticks are Markdown
    sed -n 's/^| [0-9.]* | `\([0-9a-f]*\)` |.*/\1/p' docs/upgrading.md | tail -n 1
}

# Runs a test command with a name filter. `cargo test` would succeed if that matched nothing.
must_run_tests() {
    local output status=0
    output=$(mktemp)
    "$@" | tee "$output" || status=$?
    if [[ $status == 0 ]] && ! grep -q '^test result: ok\. [1-9]' "$output"; then
        echo "no test matches the filter" >&2
        status=1
    fi
    rm -f "$output"
    return "$status"
}

# Ends the stage with the status that `.ci/run` reports as skipped.
skip() {
    echo "skipped: $1" >&2
    exit 77
}

# Installs the newest matching packages from conda-forge, and sets `bin` to their directory.
install_from_conda() {
    local prefix=$PWD/target/conda/${1%%=*}
    has micromamba || skip "installing $* requires micromamba"
    rm -rf "$prefix"
    step micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$@"
    bin=$prefix/bin
}

# Only cargo-nextest can select tests with a filterset.
install_nextest() {
    if ! has cargo-nextest; then
        install_from_conda cargo-nextest
        PATH=$PATH:$bin
    fi
}

# Without an image, the fault search would omit its Docker deployment.
provide_redis_image() {
    docker version >/dev/null || skip "Docker is not available"
    step docker/provide-image
}

# Sets `scratch` to a directory outside the checkout, which is removed when the stage ends.
create_scratch() {
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
}

# Copies the working tree, without its ignored files, into the new directory $1.
copy_checkout() {
    mkdir -p "$1"
    git ls-files -z --cached --others --exclude-standard |
        tar -c --null --ignore-failed-read --files-from - | tar -x -C "$1"
}

# Copies the checkout to $1, as a repository with one commit.
commit_copy() {
    copy_checkout "$1"
    git -C "$1" init --quiet
    git -C "$1" add --all
    git -C "$1" -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit --quiet --message snapshot
}

# Prints each Cargo feature except `default` on its own line. Continuation lines of a list never
# match, because they do not start with a bare key.
features() {
    awk '
        /^\[/ { inside = ($0 ~ /^\[features\]/) }
        inside && match($0, /^[A-Za-z0-9_-]+[ \t]*=/) {
            name = $0
            sub(/[ \t]*=.*/, "", name)
            if (name != "default") print name
        }
    ' Cargo.toml
}
