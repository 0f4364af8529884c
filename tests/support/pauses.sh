# shellcheck shell=bash
# Measures pauses of the machine and steps of its clock, which can fail tests on real servers. Sourced by `tests/run`.
# shellcheck disable=SC2154 # `dependencies.sh` sets `system`

sample_seconds=0.2
clock_samples=
clock_sampler=

# Prints the uptime before and after each reading of the wall clock, until `tests/run` ends.
sample_clocks() {
    local before wall after
    trap exit TERM
    while kill -0 $$; do
        read -r before _ <"$system/proc/uptime"
        wall=$(date +%s.%N)
        read -r after _ <"$system/proc/uptime"
        echo "$before $wall $after"
        sleep "$sample_seconds"
    done
}

# Only Linux gives a shell a monotonic clock.
start_sampling_clocks() {
    [[ -r $system/proc/uptime ]] || return 0
    clock_samples=$(mktemp)
    sample_clocks >"$clock_samples" 2>/dev/null &
    clock_sampler=$!
}

stop_sampling_clocks() {
    [[ -n $clock_sampler ]] || return 0
    kill "$clock_sampler" 2>/dev/null || true
    wait "$clock_sampler" || true
    rm -f "$clock_samples"
}

# Reads the output of `sample_clocks`.
summarize_clock_samples() {
    LC_ALL=C awk -v interval="$sample_seconds" '
        function max(a, b) { return a > b ? a : b }
        NR > 1 { pause = max(pause, $3 - uptime - interval) }
        { uptime = $3 }
        # A pause within a sample would look like a step.
        $3 - $1 < 0.05 {
            if (offset != "") step = max(step, max($2 - $1 - offset, offset - ($2 - $1)))
            offset = $2 - $1
        }
        END { printf "longest pause of the machine: %.1f s; largest clock step: %.1f s", pause, step }
    '
}

report_pauses() {
    [[ -n $clock_sampler ]] || return 0
    say "$(summarize_clock_samples <"$clock_samples"); a second or more can fail a test on real servers"
}
