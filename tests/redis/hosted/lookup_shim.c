/* Preloaded (LD_PRELOAD), it resolves locks.test to 127.0.0.1 after $QUORUMLOCK_LOOKUP_MS. For
 * $QUORUMLOCK_MOVE_MS after the first lookup, the answer is 127.0.0.2 instead. Other names do not
 * exist, so no query leaves the machine. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

static long long ms_since_first_call(void)
{
    static _Atomic long long first;
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    long long ms = now.tv_sec * 1000LL + now.tv_nsec / 1000000;
    if (!first)
        first = ms;
    return llabs(ms - first);
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **list)
{
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    struct addrinfo numeric = {.ai_flags = AI_NUMERICHOST, .ai_socktype = SOCK_STREAM};
    (void)hints;
    if (!name || strcmp(name, "locks.test") != 0)
        return real(name, service, &numeric, list);

    int has_moved = ms_since_first_call() >= atoi(getenv("QUORUMLOCK_MOVE_MS"));
    poll(NULL, 0, atoi(getenv("QUORUMLOCK_LOOKUP_MS")));
    return real(has_moved ? "127.0.0.1" : "127.0.0.2", service, &numeric, list);
}
