// Usage: drivers pgx|pq [FILE]. See differential.rs for the file.
package main

import (
	"context"
	"database/sql"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgconn"
	"github.com/jackc/pgx/v4"
	_ "github.com/jackc/pgx/v4/stdlib"
	"github.com/lib/pq"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func check(holds bool, what ...any) {
	if !holds {
		panic(fmt.Sprint(what...))
	}
}

func code(err error) string {
	var ofPgx *pgconn.PgError
	var ofPq *pq.Error
	if errors.As(err, &ofPgx) {
		return ofPgx.Code
	} else if errors.As(err, &ofPq) {
		return string(ofPq.Code)
	} else if regexp.MustCompile("cannot convert|greater than maximum|cannot be exactly").MatchString(fmt.Sprint(err)) {
		return "unsent"
	}
	return ""
}

func parse(field string) any {
	switch text := field[1:]; field[0] {
	case 'i':
		return must(strconv.ParseInt(text, 10, 64))
	case 'r':
		return must(strconv.ParseFloat(text, 64))
	case 's':
		return string(must(hex.DecodeString(text)))
	case 'b':
		return must(hex.DecodeString(text))
	}
	return nil
}

func show(value any, of string) string {
	switch value := value.(type) {
	case nil:
		return "-"
	case bool:
		return map[bool]string{false: "i0", true: "i1"}[value]
	case int64:
		return fmt.Sprint("i", value)
	case float64:
		return fmt.Sprint("r", value)
	}
	return fmt.Sprintf(map[string]string{"NUMERIC": "i%s", "TEXT": "s%x", "BYTEA": "b%x"}[of], value)
}

func query(connection *sql.Conn, fields []string) (shown []string, err error) {
	var parameters []any
	for _, field := range fields[1:] {
		parameters = append(parameters, parse(field))
	}
	rows, err := connection.QueryContext(ctx, fields[0], parameters...)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	for rows.Next() {
		var values []any
		types := must(rows.ColumnTypes())
		for range types {
			values = append(values, new(any))
		}
		must(0, rows.Scan(values...))
		for index, value := range values {
			shown = append(shown, show(*value.(*any), types[index].DatabaseTypeName()))
		}
	}
	return shown, rows.Err()
}

func checkTypes(db *sql.DB) {
	moment := time.Date(2026, 12, 31, 23, 30, 0, 5000, time.FixedZone("", -7200))
	must(db.Exec("INSERT INTO x (at, price, flag, data) VALUES ($4, $3, $2, $1)", []byte{0, 255}, true, 19.99, moment))
	var at time.Time
	var price float64
	var flag bool
	var data []byte
	must(0, db.QueryRow("SELECT at, price, flag, data FROM x WHERE at = $1", moment).Scan(&at, &price, &flag, &data))
	check(at.Equal(moment) && price == 19.99 && flag && string(data) == "\x00\xff", at, price, flag, data)

	tx := must(db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelSerializable}))
	must(tx.Exec("DELETE FROM x"))
	_, err := tx.Exec("SELECT missing")
	check(code(err) == "42703" && tx.Commit() != nil, "a failed transaction must not commit")
}

func checkPgx() {
	connection := must(pgx.Connect(ctx, "target_session_attrs=read-write"))
	batch := &pgx.Batch{}
	for index := 0; index <= 30; index++ {
		batch.Queue("INSERT INTO x (s) VALUES ($1)", fmt.Sprint(index%30))
	}
	check(code(connection.SendBatch(ctx, batch).Close()) == "23505", "the batch must fail")
	rows := pgx.CopyFromRows([][]any{{"a", time.Now()}, {"b", nil}})
	check(must(connection.CopyFrom(ctx, pgx.Identifier{"x"}, []string{"s", "at"}, rows)) == 2, "COPY")
}

func checkPq(db *sql.DB) {
	tx := must(db.Begin())
	copyIn := must(tx.Prepare(pq.CopyIn("x", "s", "at")))
	must(copyIn.Exec("a", time.Now()))
	must(copyIn.Exec("b", nil))
	must(copyIn.Exec())
	must(0, tx.Commit())
}

func main() {
	db := must(sql.Open(map[string]string{"pgx": "pgx", "pq": "postgres"}[os.Args[1]], "sslmode=disable"))
	must(0, db.Ping())
	if len(os.Args) == 2 {
		checkTypes(db)
		if os.Args[1] == "pgx" {
			checkPgx()
		} else {
			checkPq(db)
		}
		var count int
		must(0, db.QueryRow("SELECT count(*) FROM x").Scan(&count))
		check(count == 3, count, " rows")
		return
	}
	connection := must(db.Conn(ctx))
	for _, line := range strings.Split(strings.TrimSpace(string(must(os.ReadFile(os.Args[2])))), "\n") {
		if values, err := query(connection, strings.Split(line, "\t")); err != nil {
			fmt.Printf("error\t%s\t%q\n", code(err), err)
		} else {
			fmt.Println(strings.Join(append([]string{"ok"}, values...), "\t"))
		}
	}
}
