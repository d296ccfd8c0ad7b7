// A name like "700.ms.127.0.0.2.and.127.0.0.3.test" gives the duration of the lookup, and the addresses in order.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef int look_up(const char *, const char *, const struct addrinfo *, struct addrinfo **);

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    look_up *real = (look_up *)dlsym(RTLD_NEXT, "getaddrinfo");
    size_t length = name ? strlen(name) : 0;
    if (length < 5 || strcmp(name + length - 5, ".test") != 0)
        return real(name, service, hints, found);
    char text[256];
    strncpy(text, name, sizeof text - 1);
    text[length - 5] = 0;
    char *rest = strstr(text, ".ms.");
    *rest = 0;
    usleep(1000 * atoi(text));
    for (char *address = rest + 4; address; address = rest) {
        if ((rest = strstr(address, ".and."))) {
            *rest = 0;
            rest += 5;
        }
        int error = real(address, service, hints, found);
        if (error)
            return error;
        while (*found)
            found = &(*found)->ai_next;
    }
    return 0;
}
