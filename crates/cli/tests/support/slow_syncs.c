// For LD_PRELOAD: replaces a process's syncs, so that a test controls their duration.
//
// A sync takes the number of milliseconds in the file that SYNC_TIME_FILE names, or none without
// that file. The file is read again during the wait, so a test can end a long sync.

#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static int sync_time_ms(void) {
    int ms = 0;
    FILE *file = fopen(getenv("SYNC_TIME_FILE"), "r");
    if (file) {
        if (fscanf(file, "%d", &ms) != 1) ms = 0;
        fclose(file);
    }
    return ms;
}

int fdatasync(int fd) {
    (void)fd;
    for (int waited_ms = 0; waited_ms < sync_time_ms(); waited_ms += 50) usleep(50000);
    return 0;
}

int fsync(int fd) { return fdatasync(fd); }
