/* Wine's netsh does nothing. This one notes its arguments, and fails while C:\netsh.fails exists. */
#include <io.h>
#include <stdio.h>

int main(int count, char **words) {
    FILE *log = fopen("C:\\netsh.log", "ab");
    for (int at = 1; log && at < count; at++) {
        fprintf(log, "%s%c", words[at], at + 1 < count ? '|' : '\n');
    }
    return !log || _access("C:\\netsh.fails", 0) == 0;
}
