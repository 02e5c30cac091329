/* Preloaded into a server: delays each fdatasync(), and then gives the file named by SYNCED_SIZE the size that the
 * synced file had before the call. A test thus learns how much of the append-only file would survive a power failure. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int descriptor) {
    struct stat file;
    if (fstat(descriptor, &file) != 0)
        return -1;
    usleep(3000); /* lets other clients' requests arrive during the sync */
    if (syscall(SYS_fdatasync, descriptor) != 0)
        return -1;
    return truncate(getenv("SYNCED_SIZE"), file.st_size);
}
