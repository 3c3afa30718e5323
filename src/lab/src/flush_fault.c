/* Preloaded into a daemon, this library delays or fails its flushes. See disk.rs. */
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

#define POLL_MILLISECONDS 10

/* The delay in milliseconds, or a negative number if flushes fail. */
static long read_fault(void) {
    char text[32] = {0};
    ssize_t length = readlink("/run/flush-fault", text, sizeof text - 1);
    return length > 0 ? atol(text) : 0;
}

static void count_affected_flush(void) {
    int counter = open("/run/flush-count", O_WRONLY | O_APPEND | O_CLOEXEC);
    if (counter >= 0) {
        (void)!write(counter, ".", 1);
        close(counter);
    }
}

static int flush(long call, int descriptor) {
    if (read_fault() != 0)
        count_affected_flush();

    /* The fault is read again in each step, so that a hung flush returns when the fault ends. */
    for (long waited = 0; waited < read_fault(); waited += POLL_MILLISECONDS)
        usleep(POLL_MILLISECONDS * 1000);

    if (read_fault() < 0) {
        errno = EIO;
        return -1;
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return flush(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return flush(SYS_fdatasync, descriptor); }
