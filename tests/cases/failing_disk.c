// A library for LD_PRELOAD that lets the disk with the folder $FAULT_FOLDER fail at the change number $FAULT_AT.
// $FAULT_KIND is `kill`, `full` or `unplug`. It makes the file $FAULT_FOLDER.failed then.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(name) ((typeof(&name))dlsym(RTLD_NEXT, #name))

static atomic_int changes;

// Counts a change of this path. Returns whether it is to fail.
static int fails(const char *path) {
    const char *folder = getenv("FAULT_FOLDER"), *kind = getenv("FAULT_KIND");
    char beside[PATH_MAX];
    if (strncmp(path, folder, strlen(folder)) != 0) return 0;
    int left = atoi(getenv("FAULT_AT")) - ++changes;
    if (left == 0) {
        snprintf(beside, sizeof beside, "%s.failed", folder);
        close(creat(beside, 0600));
        if (strcmp(kind, "kill") == 0) kill(getpid(), SIGKILL);
        if (strcmp(kind, "unplug") == 0) {
            snprintf(beside, sizeof beside, "%s.unplugged", folder);
            REAL(rename)(folder, beside);
            REAL(mkdir)(folder, 0700);
        }
    }
    errno = strcmp(kind, "full") == 0 ? ENOSPC : EIO;
    // After an unplug, the empty mount point takes whatever the program writes there.
    return left == 0 || (left < 0 && strcmp(kind, "unplug") != 0);
}

static int fails_on(int file) {
    char link[64], path[PATH_MAX] = "";
    struct stat status;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (fstat(file, &status) != 0 || !S_ISREG(status.st_mode)) return 0;
    return readlink(link, path, PATH_MAX - 1) > 0 && fails(path);
}

int mkdir(const char *path, mode_t mode) { return access(path, F_OK) && fails(path) ? -1 : REAL(mkdir)(path, mode); }
int rename(const char *from, const char *to) { return fails(from) ? -1 : REAL(rename)(from, to); }
int fsync(int file) { return fails_on(file) ? -1 : REAL(fsync)(file); }
ssize_t write(int file, const void *bytes, size_t len) { return fails_on(file) ? -1 : REAL(write)(file, bytes, len); }
