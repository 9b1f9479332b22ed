/* LD_PRELOAD library that stands in for a name server, for test_hanging_names.py.
 *
 * Every name that ends in ".test" resolves to 127.0.0.1. A lookup hangs for as long as the directory $HANGING_NAMES has
 * a file of that name, and appends a byte to the file. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    const char *suffix = name == NULL ? NULL : strrchr(name, '.');
    if (suffix != NULL && strcmp(suffix, ".test") == 0) {
        char path[4096];
        snprintf(path, sizeof path, "%s/%s", getenv("HANGING_NAMES"), name);
        int file = open(path, O_WRONLY | O_APPEND);
        if (file >= 0 && write(file, ".", 1) == 1) close(file);
        while (access(path, F_OK) == 0) usleep(50000);
        name = "127.0.0.1";
    }
    return ((__typeof__(&getaddrinfo))dlsym(RTLD_NEXT, "getaddrinfo"))(name, service, hints, found);
}
