/* Imitates a slow disk: preloaded (LD_PRELOAD), it makes each sync take 20 ms. */
#include <unistd.h>

int fsync(int file)
{
    (void)file;
    return usleep(20000);
}

int fdatasync(int file)
{
    return fsync(file);
}
