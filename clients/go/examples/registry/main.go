// Command registry registers a service and finds its instances.
package main

import (
	"context"
	"fmt"
	"log"

	tenure "example.org/tenure.git/clients/go"
)

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	db, err := tenure.Open("")
	if err != nil {
		return err
	}
	defer db.Close()
	me, err := db.Register(ctx, tenure.Instance{Service: "web", Port: 8080, Labels: map[string]string{"version": "2"}})
	if err != nil {
		return err
	}
	web, err := db.Resolve(ctx, "web")
	if err != nil {
		return err
	}
	defer web.Close()
	if found, ok := web.Pick(); ok {
		fmt.Printf("send the next request to %s:%d\n", found.Host, found.Port)
	}
	return me.Deregister(ctx)
}
