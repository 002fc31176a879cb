// shutdown DIRECTORY: stops the ext4 file system that is mounted there, without writing its cached data or its journal.
#include <err.h>
#include <fcntl.h>
#include <stdint.h>
#include <sys/ioctl.h>
#include <sys/stat.h>

#define EXT4_IOC_SHUTDOWN _IOR('X', 125, uint32_t)
#define EXT4_GOING_FLAGS_NOLOGFLUSH 2

int main(int count, char **arguments)
{
    struct stat own, parent;
    uint32_t flags = EXT4_GOING_FLAGS_NOLOGFLUSH;
    int directory = count == 2 ? open(arguments[1], O_RDONLY) : -1;
    if (fstat(directory, &own) || fstatat(directory, "..", &parent, 0))
        err(1, "could not open the directory");
    // The request would otherwise stop the file system of the real machine.
    if (own.st_dev == parent.st_dev)
        errx(1, "%s is not a mount point", arguments[1]);
    if (ioctl(directory, EXT4_IOC_SHUTDOWN, &flags))
        err(1, "could not shut down %s", arguments[1]);
}
