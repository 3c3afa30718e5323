/* Preloaded into hamesh. The first byte of the file $FLUSH_FAULT selects what a flush does: 's' takes a second
 * longer, 'f' fails, and anything else works. The file is mapped before the daemon gives up its privileges. */
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static const volatile char *fault = "";

__attribute__((constructor)) static void map_fault(void) {
    const char *path = getenv("FLUSH_FAULT");
    int file = path ? open(path, O_RDONLY) : -1;
    if (file >= 0) {
        fault = mmap(NULL, 1, PROT_READ, MAP_SHARED, file, 0);
        close(file);
    }
}

static int flush(long call, int file) {
    if (*fault == 'f') {
        errno = EIO;
        return -1;
    }
    if (*fault == 's')
        sleep(1);
    return syscall(call, file);
}

int fsync(int file) { return flush(SYS_fsync, file); }
int fdatasync(int file) { return flush(SYS_fdatasync, file); }
