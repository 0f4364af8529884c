# shellcheck shell=bash
# The stages of `.ci/run`. Each one can run alone.
#
# The stage `NAME-ARGUMENT` is the function `stage_NAME`, called with that argument.

# shellcheck source=.ci/tools.sh
source .ci/tools.sh
# shellcheck source=.ci/adapters.sh
source .ci/adapters.sh

# shellcheck disable=SC2034 # read by `.ci/run`
release=(
    gate slow advisories semver toolchains features install bursts
    simulation-5000 chaos_all_faults chaos_docker chaos_released
)
# shellcheck disable=SC2034
rotation=(
    quickstart servers adapter-{consul,kubernetes,zookeeper} determinism models benchmarks
    mutants-{1..3} simulation-20000 chaos-600
)
for adapter in "${adapters[@]}"; do
    if adapter_has_changed "$adapter" "$(previous_release)"; then
        release+=("chaos_adapter-$adapter")
    else
        rotation+=("chaos_adapter-$adapter")
    fi
done

run_stage() {
    # Also installs protoc, which the etcd client needs to build.
    step bash tests/run --install
    "stage_${1%%-*}" "${1#*-}"
}

# Uses only fixed seeds and locked dependencies, so that the same code gets the same verdict.
stage_gate() {
    create_scratch
    step cargo test --locked --quiet 2>&1 | tee "$scratch/plain"
    step tests/run 2>&1 | tee "$scratch/default"
    step .ci/lint
    step env SEED=1 cargo test --locked --all-features --test chaos

    grep '^test result' "$scratch/plain" || true
    grep -hE '^ +Summary|^tests/run: (rounds|checks|left out|PASSED)|^    [^ ]+: needs ' "$scratch/default" || true
}

# On a slow machine, the gate would exceed an hour with these. The last two need builds of their own.
stage_slow() {
    step tests/run --slow
    step must_run_tests cargo test --locked --features conformance,postgres,server-tests --test postgres without_rustls
    step .ci/install-adapters
}

# Runs the gate, the slow tier, the other checks that a change can affect, and the mutants that it touches.
stage_changed() {
    local files killed adapter
    files=$(git diff --name-only --no-renames "$BASE" && git ls-files --others --exclude-standard)
    killed=$(git diff "$BASE" -- tests/mutants/killers.toml | sed -n 's/^+\([a-z0-9_]*\) = .*/\1/p' | paste -sd , -)

    stage_gate
    stage_slow
    if grep -q '^benches/' <<<"$files"; then stage_benchmarks; fi
    for adapter in "${adapters[@]}"; do
        if adapter_has_changed "$adapter" "$BASE"; then
            step "stores/$adapter/tests/run"
            step must_run_tests env CHAOS_SECONDS=60 "stores/$adapter/tests/run" chaos
        fi
    done
    step env FILES="$files" MUTANT="$killed" cargo test --all-features --test mutants
}

stage_quickstart() {
    create_scratch
    step cargo run --example quickstart | tee "$scratch/output"
    grep -q '^Servers: .* local .* processes' "$scratch/output" || fail "the quickstart used no real servers"
}

# Without dev-dependencies, whose features can hide one that the library fails to enable.
stage_features() {
    local feature
    for feature in $(features); do
        step cargo clippy --no-default-features --features "$feature" -- -D warnings
    done
    step cargo clippy --all-targets -- -D warnings
    step tests/consumers/run
}

stage_toolchains() {
    step .ci/minimal-versions
    step .ci/platforms
}

# With CARGO_NET_OFFLINE=true, uses the advisories that cargo-deny has already downloaded.
stage_advisories() {
    local options=(--hide-inclusion-graph --allow duplicate)
    if ! has cargo-deny; then
        install_from_conda cargo-deny
        PATH=$PATH:$bin
    fi
    if [[ ${CARGO_NET_OFFLINE:-} == true ]]; then options+=(--disable-fetch); fi
    step cargo deny check "${options[@]}"
}

stage_semver() {
    PATH=$PATH:$PWD/target/tools/bin
    has cargo-semver-checks || step env CARGO_PROFILE_DEV_DEBUG=false \
        cargo install --debug --locked --root target/tools cargo-semver-checks
    step cargo semver-checks --package quorumlock --all-features --baseline-root "$(.ci/previous)"
}

stage_install() {
    step .ci/install
}

# The other stages use the system's servers, which can be years older than those of users.
stage_servers() {
    local status=0
    install_nextest
    install_from_conda postgresql
    export QUORUMLOCK_POSTGRES=$bin/postgres
    install_from_conda mysql-server mysql-client
    export QUORUMLOCK_MYSQL=$bin/mysqld
    install_from_conda redis-server
    export QUORUMLOCK_SERVER=$bin/redis-server
    "$QUORUMLOCK_MYSQL" --version

    local redis='binary(redis) | binary(cli) | (binary(conformance) - test(/etcd|mysql|postgres|pgbouncer/))'
    bash tests/run --no-fail-fast -E "$redis | binary(postgres) | test(/mysql|postgres|pgbouncer/)" || status=1

    install_from_conda valkey-server
    export QUORUMLOCK_SERVER=$bin/valkey-server
    bash tests/run --no-fail-fast -E "$redis" || status=1
    return "$status"
}

stage_adapter() {
    "stores/$1/tests/run" --install || skip "the servers for $1 cannot be installed"
    step "stores/$1/tests/run"
    step env GROUP="stores/$1" cargo test --all-features --test mutants
}

history_digest() {
    RUNS=20 cargo test "$@" --all-features --test search same_seed -- --include-ignored --nocapture | grep '^digest'
}

stage_determinism() {
    local debug release
    step must_run_tests env RUNS=500 cargo test --release --all-features --test search same_seed -- --include-ignored

    # A seed that fails in a release build must be reproducible in a debug build.
    debug=$(history_digest)
    release=$(history_digest --release)
    [[ $debug == "$release" ]] || fail "debug build: $debug; release build: $release"
}

# In a release build, these tests use larger inputs and search deeper.
stage_models() {
    step cargo test --release --all-features --test sim -- --include-ignored
    step must_run_tests env NAMES=1000000 cargo test --release --all-features --test stores memory -- --include-ignored
    step must_run_tests cargo test --release --all-features --lib fencing::model -- --include-ignored --nocapture
}

# Checks that the benchmarks run; their results are ignored.
stage_benchmarks() {
    local suite=(--manifest-path benches/suite/Cargo.toml --target-dir target --features etcd)
    step cargo run "${suite[@]}" -- --smoke
    step cargo test "${suite[@]}" --bins --bench operations
}

stage_bursts() {
    step must_run_tests cargo test --release --all-features --test bursts -- --test-threads 1 --nocapture
}

stage_mutants() {
    step env GROUP="$1/3" cargo test --all-features --test mutants
}

# Sets `results` to an empty directory, from which a release publishes the fault search $1.
create_results() {
    results=$PWD/target/fault-search/$1
    rm -rf "$results"
    mkdir -p "$results"
}

# Runs $1 new seeds, and prints the commands that repeat them.
stage_simulation() {
    create_results simulation
    export HISTORIES=$results FROM=$(((RANDOM * 32768 + RANDOM) * $1)) RUNS=$1
    echo "FROM=$FROM RUNS=$RUNS"
    step must_run_tests cargo test --release --all-features --test sim -- --include-ignored --nocapture script_search
    step must_run_tests cargo test --release --all-features --test search -- --include-ignored --nocapture no_schedule
}

# Injects faults for $1 seconds on each deployment.
stage_chaos() {
    provide_redis_image
    create_results chaos
    step env CHAOS_OUT="$results" CHAOS_SECONDS="$1" cargo test --all-features --release --test chaos
}

# Fails unless each deployment meets every fault that it declares, and its ledger rejects a stale write.
stage_chaos_all_faults() {
    docker version >/dev/null || skip "Docker is not available"
    # The official image lacks the clock shim, so its deployment would not declare the clock fault.
    export QUORUMLOCK_IMAGE=quorumlock/redis:8.0
    docker image inspect "$QUORUMLOCK_IMAGE" &>/dev/null || step docker/build-images redis:8.0
    [[ $(docker image inspect --format '{{index .Config.Labels "quorumlock.clock_shim"}}' "$QUORUMLOCK_IMAGE") == /* ]] ||
        fail "$QUORUMLOCK_IMAGE lacks the clock shim; install a C compiler, and run docker/build-images redis:8.0"
    create_results chaos
    step env CHAOS_OUT="$results" CHAOS_ALL_FAULTS=1 CHAOS_SECONDS=120 CHAOS_LONG=redis-3,redis-docker \
        cargo test --all-features --release --test chaos
}

# The same for an adapter.
stage_chaos_adapter() {
    "stores/$1/tests/run" --install || skip "the servers for $1 cannot be installed"
    create_results "chaos-$1"
    step must_run_tests env CHAOS_OUT="$results" CHAOS_NAME="$1" CHAOS_ALL_FAULTS=1 CHAOS_SECONDS=600 \
        RUST_TEST_NOCAPTURE=1 "stores/$1/tests/run" chaos
}

stage_chaos_docker() {
    provide_redis_image
    step docker/chaos
}

# Runs one dense schedule on each deployment.
stage_chaos_released() {
    local released
    provide_redis_image
    released=$(tests/chaos/released/build)
    create_results chaos_released
    step env CHAOS_OUT="$results" CHAOS_RELEASED="$released" CHAOS_SECONDS=0 \
        cargo test --all-features --release --test chaos
}
