/* Imitates slow storage. Preloaded (LD_PRELOAD), it adds FLUSH_DELAY_US microseconds to each flush,
 * and appends a line to the file FLUSH_LOG. It has no effect until that file exists. */
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void delay(void)
{
    const char *path = getenv("FLUSH_LOG");
    const char *microseconds = getenv("FLUSH_DELAY_US");
    if (!path || !microseconds)
        return;

    int log = open(path, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (log < 0)
        return;
    if (write(log, "DELAYED\n", 8) > 0)
        usleep(atoi(microseconds));
    close(log);
}

int fsync(int file)
{
    delay();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file)
{
    delay();
    return syscall(SYS_fdatasync, file);
}
