// Eight workers place orders until the stock is sold out.
package main

import (
	"database/sql"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	_ "github.com/jackc/pgx/v4/stdlib"
)

const workers = 8

// place returns the id of the order, or 0 if nothing is left.
func place(db *sql.DB, item string) (id int64, err error) {
	tx, err := db.Begin()
	if err != nil {
		return 0, err
	}
	defer tx.Rollback()
	taken, err := tx.Exec("UPDATE stock SET count = count - 1 WHERE item = $1 AND count > 0", item)
	if err != nil {
		return 0, err
	}
	if count, err := taken.RowsAffected(); count == 0 {
		return 0, err
	}
	row := tx.QueryRow("INSERT INTO orders (item, placed) VALUES ($1, $2) RETURNING id", item, time.Now())
	if err := row.Scan(&id); err != nil {
		return 0, err
	}
	return id, tx.Commit()
}

func main() {
	db, err := sql.Open("pgx", os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	db.SetMaxIdleConns(workers)
	var running sync.WaitGroup
	for i := 0; i < workers; i++ {
		running.Add(1)
		go func() {
			defer running.Done()
			for {
				id, err := place(db, "tea")
				if err != nil {
					log.Fatal(err)
				} else if id == 0 {
					return
				}
				fmt.Println("order", id)
			}
		}()
	}
	running.Wait()
}
