// Command election leads while nobody better does, and publishes its address.
package main

import (
	"context"
	"fmt"
	"log"

	tenure "example.org/tenure.git/clients/go"
)

func main() {
	db, err := tenure.Open("")
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	election := db.Election("db/main")
	candidate := tenure.Candidate{Value: "10.0.0.7:5432", Priority: 5}
	err = election.Lead(context.Background(), candidate, func(ctx context.Context, term *tenure.Term) error {
		leader, err := election.Leader(ctx)
		if err == nil {
			fmt.Printf("leading in epoch %d; clients connect to %s\n", term.Epoch(), leader.Value)
		}
		return err
	})
	if err != nil {
		log.Fatal(err)
	}
}
