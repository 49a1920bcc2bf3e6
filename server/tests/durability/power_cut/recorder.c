/* Records what a program writes to files and when it syncs them. Loaded into the server with
 * LD_PRELOAD.
 *
 * Records go to the file RECORDER_FILE, in the order in which the calls took effect. A sync is
 * recorded and returns after a short delay, but is not carried out: the reader of the records
 * decides what is durable. Files are identified by their inode. Renames and removals are not
 * recorded, because some libraries make those calls without the C library. They show in the listing
 * that is recorded when a directory is synced.
 *
 * If the file RECORDER_FILE.fail exists, the next sync of a file whose path contains its text fails
 * and removes it. */

#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum kind { CREATED = 1, WRITTEN, RESIZED, SYNC_BEGUN, SYNCED, SYNC_FAILED, LISTED, WRITTEN_THROUGH };

struct head {
    uint32_t kind;
    uint32_t length; /* of the contents that follow */
    uint64_t inode;
    uint64_t number; /* offset, size, or number of the sync */
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int record = -1;
static char trigger[4096];
static uint64_t syncs;

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("RECORDER_FILE");
    if (path) record = syscall(SYS_openat, AT_FDCWD, path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (path) snprintf(trigger, sizeof trigger, "%s.fail", path);
}

/* Appends a record. Must be called with the lock held. An incomplete record would make all later
 * ones unreadable, so the process aborts instead. */
static void put(enum kind kind, uint64_t inode, uint64_t number, const void *bytes, size_t length) {
    struct head head = {kind, length, inode, number};
    struct iovec parts[2] = {{&head, sizeof head}, {(void *)bytes, length}};
    if (syscall(SYS_writev, record, parts, 2) != (long)(sizeof head + length)) abort();
}

/* Returns the inode of a regular file, or 0 for anything else and for standard streams. */
static uint64_t regular(int file) {
    struct stat status;
    if (record < 0 || file <= 2 || fstat(file, &status) || !S_ISREG(status.st_mode)) return 0;
    return status.st_ino;
}

static int open_recorded(const char *path, int flags, mode_t mode) {
    struct stat status;
    if (record < 0 || !(flags & (O_CREAT | O_TRUNC)) || path[0] != '/')
        return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
    pthread_mutex_lock(&lock);
    int new = stat(path, &status) != 0;
    int file = syscall(SYS_openat, AT_FDCWD, path, flags, mode);
    int error = errno;
    uint64_t inode = file < 0 ? 0 : regular(file);
    if (inode && new) put(CREATED, inode, 0, path, strlen(path));
    if (inode && !new && flags & O_TRUNC) put(RESIZED, inode, 0, "", 0);
    pthread_mutex_unlock(&lock);
    errno = error;
    return file;
}

int open(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & (O_CREAT | __O_TMPFILE) ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    return open_recorded(path, flags, mode);
}

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & (O_CREAT | __O_TMPFILE) ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    return open_recorded(path, flags | O_LARGEFILE, mode);
}

ssize_t write(int file, const void *bytes, size_t length) {
    uint64_t inode = regular(file);
    if (!inode) return syscall(SYS_write, file, bytes, length);
    pthread_mutex_lock(&lock);
    ssize_t count = syscall(SYS_write, file, bytes, length);
    int error = errno;
    if (count > 0) put(WRITTEN, inode, lseek(file, 0, SEEK_CUR) - count, bytes, count);
    pthread_mutex_unlock(&lock);
    errno = error;
    return count;
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    if (!regular(file)) return syscall(SYS_writev, file, parts, count);
    /* Short writes are allowed: the caller continues with the rest. */
    for (int i = 0; i < count; i++)
        if (parts[i].iov_len) return write(file, parts[i].iov_base, parts[i].iov_len);
    return 0;
}

/* Waits for about as long as a disk takes. */
static void wait_for_disk(uint64_t number) { usleep(200 + number * 7919 % 3000); }

/* Records a write to a file that was opened with O_DSYNC twice: when it begins to reach the disk,
 * and when it is durable. */
ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t offset) {
    uint64_t inode = regular(file);
    if (!inode) return syscall(SYS_pwrite64, file, bytes, length, offset);
    pthread_mutex_lock(&lock);
    ssize_t count = syscall(SYS_pwrite64, file, bytes, length, offset);
    int error = errno;
    if (count > 0) put(WRITTEN, inode, offset, bytes, count);
    uint64_t number = ++syncs;
    pthread_mutex_unlock(&lock);
    if (count > 0 && fcntl(file, F_GETFL) & O_DSYNC) {
        wait_for_disk(number);
        pthread_mutex_lock(&lock);
        put(WRITTEN_THROUGH, inode, offset, bytes, count);
        pthread_mutex_unlock(&lock);
    }
    errno = error;
    return count;
}

ssize_t pwrite(int file, const void *bytes, size_t length, off_t offset) {
    return pwrite64(file, bytes, length, offset);
}

int ftruncate64(int file, off64_t size) {
    uint64_t inode = regular(file);
    pthread_mutex_lock(&lock);
    int outcome = syscall(SYS_ftruncate, file, size);
    int error = errno;
    if (inode && !outcome) put(RESIZED, inode, size, "", 0);
    pthread_mutex_unlock(&lock);
    errno = error;
    return outcome;
}

int ftruncate(int file, off_t size) { return ftruncate64(file, size); }

/* Records the path of a directory, then the inode, type and name of each entry. Path and names end
 * with a zero byte. Must be called with the lock held. */
static void list(int file, const char *path) {
    static char text[1 << 20];
    size_t length = strlen(path) + 1;
    memcpy(text, path, length);
    DIR *directory = opendir(path);
    for (struct dirent *entry; directory && (entry = readdir(directory));) {
        if (!strcmp(entry->d_name, ".") || !strcmp(entry->d_name, "..")) continue;
        uint64_t inode = entry->d_ino;
        size_t name = strlen(entry->d_name) + 1;
        if (length + 9 + name > sizeof text) abort();
        memcpy(text + length, &inode, 8);
        text[length + 8] = entry->d_type == DT_DIR ? 'd' : 'f';
        memcpy(text + length + 9, entry->d_name, name);
        length += 9 + name;
    }
    if (directory) closedir(directory);
    put(LISTED, 0, file, text, length);
}

/* Returns true if the sync of this path must fail, and removes the trigger. Must be called with the
 * lock held. */
static int is_to_fail(const char *path) {
    char text[256];
    int file = syscall(SYS_openat, AT_FDCWD, trigger, O_RDONLY | O_CLOEXEC, 0);
    if (file < 0) return 0;
    ssize_t length = read(file, text, sizeof text - 1);
    close(file);
    if (length <= 0) return 0;
    text[length] = 0;
    return strstr(path, text) && !unlink(trigger);
}

static int sync_recorded(int file) {
    struct stat status;
    char link[64], path[4096];
    if (record < 0 || fstat(file, &status)) return syscall(SYS_fsync, file);
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, sizeof path - 1);
    path[length < 0 ? 0 : length] = 0;

    pthread_mutex_lock(&lock);
    uint64_t number = ++syncs;
    int fails = S_ISREG(status.st_mode) && is_to_fail(path);
    if (S_ISDIR(status.st_mode)) list(file, path);
    else if (fails) put(SYNC_FAILED, status.st_ino, number, "", 0);
    else put(SYNC_BEGUN, status.st_ino, number, "", 0);
    pthread_mutex_unlock(&lock);
    if (fails) {
        errno = EIO;
        return -1;
    }
    if (S_ISREG(status.st_mode)) {
        wait_for_disk(number);
        pthread_mutex_lock(&lock);
        put(SYNCED, status.st_ino, number, "", 0);
        pthread_mutex_unlock(&lock);
    }
    return 0;
}

int fsync(int file) { return sync_recorded(file); }

int fdatasync(int file) { return sync_recorded(file); }
