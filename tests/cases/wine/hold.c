/* hold FILE MARK: keeps FILE to itself, as a mail program does. It makes MARK, and ends once that is removed. */
#include <windows.h>

int main(int count, char **words) {
    if (count != 3 || CreateFileA(words[1], GENERIC_READ, 0, NULL, OPEN_EXISTING, 0, NULL) == INVALID_HANDLE_VALUE) {
        return 1;
    }
    CreateDirectoryA(words[2], NULL);
    while (GetFileAttributesA(words[2]) != INVALID_FILE_ATTRIBUTES) {
        Sleep(50);
    }
    return 0;
}
