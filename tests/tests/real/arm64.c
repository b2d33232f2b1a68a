/* Runs each line of its input on the database in its argument, and prints the first value of the last
   row. `half` is a function of this program. */
#include <sqlite3.h>
#include <stdio.h>

static void half(sqlite3_context *context, int count, sqlite3_value **values) {
    sqlite3_result_double(context, sqlite3_value_double(values[count - 1]) / 2);
}

static int keep(void *last, int count, char **values, char **names) {
    sqlite3_snprintf(100, last, "%s", values[0]);
    return 0;
}

int main(int count, char **arguments) {
    sqlite3 *database;
    char line[1000], last[100];
    if (sqlite3_open(arguments[count - 1], &database) != SQLITE_OK) return 1;
    sqlite3_create_function(database, "half", 1, SQLITE_UTF8, NULL, half, NULL, NULL);
    while (fgets(line, sizeof line, stdin)) {
        int code = sqlite3_exec(database, line, keep, last, NULL);
        puts(code == SQLITE_OK ? last : sqlite3_errmsg(database));
        fflush(stdout);
    }
    return sqlite3_close(database);
}
