/* Lets a test pass the writes of the log one by one. Loaded into the server with LD_PRELOAD.
 *
 * While the directory $GATE exists, a synchronous write creates the file `waiting` in it, and
 * continues when the test has removed that file. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) {
        char waiting[PATH_MAX];
        snprintf(waiting, sizeof waiting, "%s/waiting", getenv("GATE"));

        int marker = creat(waiting, 0600);
        if (marker >= 0) close(marker);
        while (access(waiting, F_OK) == 0) usleep(5000);
    }
    return syscall(SYS_pwrite64, file, bytes, count, offset);
}
