# shellcheck shell=bash
# Selects the tests of `$tier`, without those whose dependencies are in `$missing`. Sourced by `tests/run`.
# shellcheck disable=SC2154 # the other scripts set these variables

# Prints the tests that need dependency $1. `SUITE` is a whole test binary, `SUITE/TEXT` is its tests
# whose names contain TEXT, and `/TEXT` is such tests in any binary.
tests_that_need() {
    case $1 in
        redis)
            echo redis cli postgres/{web_service,example}:: \
                conformance/{single_node::,evicting::,quorum::,sentinel::,cluster::,lazy_redis} \
                etcd/{tokens_fence_memory_postgres_and_redis,non_etcd_servers_are_named}
            ;;
        postgresql)
            echo postgres conformance/{postgres,pgbouncer::} redis/postgres_ \
                etcd/tokens_fence_memory_postgres_and_redis
            ;;
        pgbouncer)
            echo conformance/pgbouncer:: \
                postgres/{switchover_behind_poolers,missing_standby_does_not_accumulate_backends}
            ;;
        mariadb) echo stores/mysql conformance/mysql redis/mysql_ ;;
        etcd | protoc) echo etcd conformance/etcd redis/etcd_ ;;
        openssl) echo /certificate::tests ;;
        redis-py) echo redis/redis_py ;;
    esac
}

skipped_tests() {
    local dependency
    for dependency in $missing; do tests_that_need "$dependency"; done
}

report_skipped() {
    local dependency
    for dependency in $missing; do
        say "$dependency is missing ($cause)"
        say "  skipped: $(tests_that_need "$dependency")"
    done
    if is_missing protoc; then say "without protoc, the etcd feature and its unit tests are not built"; fi
}

# Prints the Cargo option that enables every feature that can be built.
feature_option() {
    if is_missing protoc; then
        awk '
            BEGIN { printf "--features=default" }
            /^\[/ { inside = ($0 == "[features]") }
            inside && $2 == "=" && $1 != "default" && $1 != "etcd" { printf ",%s", $1 }
        ' Cargo.toml
    else
        echo --all-features
    fi
}

# Prints a nextest filterset of the tests that can run.
runnable_filter() {
    local entry filter="all()"
    for entry in $(skipped_tests); do
        case $entry in
            /*) filter="$filter - test(~${entry#/})" ;;
            */*) filter="$filter - (binary(=${entry%/*}) & test(~${entry#*/}))" ;;
            *) filter="$filter - binary(=$entry)" ;;
        esac
    done
    echo "$filter"
}

# Runs nextest on the tests that can run. Nextest takes the union of several filtersets, so each
# filterset of the caller is restricted separately.
run_nextest() {
    local command=(cargo nextest run --profile suite --workspace "$(feature_option)")
    local runnable is_filtered=no
    export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((4 * $(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)))}
    case $tier in
        all | selected) command+=(--run-ignored all) ;;
        slow) command+=(--run-ignored only) ;;
    esac
    if [[ -n $missing ]]; then
        runnable=$(runnable_filter)
        while [[ $# != 0 && $1 != -- ]]; do
            case $1 in
                --filterset=* | --filter-expr=* | -E=*) set -- -E "${1#*=}" "${@:2}" ;;
                -E?*) set -- -E "${1#-E}" "${@:2}" ;;
                -E | --filterset | --filter-expr)
                    [[ $# != 1 ]] || fail "$1 requires a filterset"
                    command+=(-E "($2) & ($runnable)")
                    is_filtered=yes
                    shift 2
                    ;;
                *) command+=("$1") && shift ;;
            esac
        done
        [[ $is_filtered == yes ]] || command+=(-E "$runnable")
    fi
    run "${command[@]}" "$@"
}

run_cargo_test() {
    [[ " $* " == *" -- "* ]] || set -- "$@" --
    case $tier in
        all | selected) set -- "$@" --include-ignored ;;
        slow) set -- "$@" --ignored ;;
    esac
    run cargo test --workspace "$(feature_option)" "$@"
}

count_slow_tests() {
    cargo test --workspace "$(feature_option)" --tests -- --list --ignored 2>/dev/null |
        awk '/: test$/ { count++ } END { print count + 0 }'
}

# Runs `cargo test` with the arguments after the first, on the tests of suite $1 that can run.
run_suite() {
    local suite=$1 entry
    shift
    set -- --no-fail-fast "$@" --
    for entry in $(skipped_tests); do
        case $entry in
            "$suite") return 0 ;;
            "$suite"/* | /*) set -- "$@" --skip "${entry#*/}" ;;
        esac
    done
    run_cargo_test "$@"
}

# Runs one suite at a time, because `--skip` would apply to every binary of a `cargo test` command.
run_each_suite() {
    local main suite status=0
    run_suite unit --lib --bins || status=$?
    for main in tests/*/main.rs; do
        suite=${main#tests/}
        suite=${suite%/*}
        # These have `test = false` in Cargo.toml.
        [[ $suite != chaos && $suite != mutants ]] || continue
        run_suite "$suite" --test "$suite" || status=$?
    done
    run_suite search --test search || status=$?
    return "$status"
}
