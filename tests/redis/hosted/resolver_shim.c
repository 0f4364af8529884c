/* Preloaded (LD_PRELOAD), it resolves locks.test and localhost to $QUORUMLOCK_FIRST_ADDRESS and then
 * 127.0.0.1. Other names do not exist, so no query leaves the machine. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **list)
{
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    struct addrinfo numeric = {.ai_flags = AI_NUMERICHOST, .ai_socktype = SOCK_STREAM};
    (void)hints;
    if (!name || (strcmp(name, "locks.test") != 0 && strcmp(name, "localhost") != 0))
        return real(name, service, &numeric, list);
    int error = real(getenv("QUORUMLOCK_FIRST_ADDRESS"), service, &numeric, list);
    /* glibc frees each entry separately, so lists can be joined. */
    return error ? error : real("127.0.0.1", service, &numeric, &(*list)->ai_next);
}
