// The Go application of ../endings.py. It returns at the end of its input, or panics at "crash".
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	tenure "example.org/tenure.git/clients/go"
)

func work() {
	var line string
	if _, err := fmt.Scanln(&line); err == nil && line == "crash" {
		panic("a bug")
	}
}

func run(endpoints, kind, name, id string) error {
	db, err := tenure.Open(endpoints)
	if err != nil {
		return err
	}
	defer db.Close()

	ctx := context.Background()
	if kind == "election" {
		return db.Election(name).Lead(ctx, tenure.Candidate{ID: id}, func(context.Context, *tenure.Term) error {
			work()
			return nil
		})
	}
	if _, err := db.Register(ctx, tenure.Instance{Service: name, ID: id, Host: "10.0.0.1", Port: 80}); err != nil {
		return err
	}
	work()
	return nil
}

func main() {
	if err := run(os.Args[1], os.Args[2], os.Args[3], os.Args[4]); err != nil {
		log.Fatal(err)
	}
}
