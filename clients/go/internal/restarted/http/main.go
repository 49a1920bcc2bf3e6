// Command http is the web service that clients/conformance/restarts deploys. It ends as the README says.
package main

import (
	"context"
	"errors"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

func main() {
	if err := run(os.Getenv("SERVICE")); err != nil {
		log.Fatal(err)
	}
}

func run(service string) error {
	terminated, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	db, err := tenure.Open("")
	if err != nil {
		return err
	}
	defer db.Close()

	listener, err := net.Listen("tcp", "127.0.0.1:"+os.Getenv("PORT"))
	if err != nil {
		return err
	}
	server := &http.Server{Handler: routes(db, service)}
	go server.Serve(listener)

	port := listener.Addr().(*net.TCPAddr).Port
	me, err := db.Register(terminated, tenure.Instance{Service: service, Host: "127.0.0.1", Port: port})
	if err != nil {
		return err
	}

	<-terminated.Done()
	grace, cancel := context.WithTimeout(context.Background(), 25*time.Second)
	defer cancel()

	err = me.Leave(grace)
	err = errors.Join(err, server.Shutdown(grace))
	return errors.Join(err, db.Shutdown(grace))
}

func routes(db *tenure.Client, service string) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("POST /orders/{id}", func(response http.ResponseWriter, request *http.Request) {
		// A shutdown can begin between the request and its lock.
		time.Sleep(100 * time.Millisecond)

		id := request.PathValue("id")
		err := db.Lock(service+"/orders/"+id).Do(request.Context(), func(ctx context.Context, held *tenure.Locked) error {
			_, err := held.KV().Put(ctx, service+"/done/"+id, "")
			return err
		})
		if err != nil {
			http.Error(response, err.Error(), http.StatusInternalServerError)
		}
	})
	return mux
}
