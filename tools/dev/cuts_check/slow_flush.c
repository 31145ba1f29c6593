/* Delay each flush by up to 8 ms, as a real disk does, so that requests overlap and cuts meet
 * unflushed changes. As a preloaded library, this also reaches SQLite's flushes. */
#include <sys/random.h>
#include <sys/syscall.h>
#include <unistd.h>

static int flush(long call, int file) {
    unsigned short number = 0;
    getrandom(&number, sizeof number, 0);
    usleep(number % 8000);
    return syscall(call, file);
}

int fsync(int file) { return flush(SYS_fsync, file); }

int fdatasync(int file) { return flush(SYS_fdatasync, file); }
