// The instances and the gRPC client of outages.py.
//
//	service serve ADDRESS   responds to HTTP and to gRPC's health service with its address
//	service relay ADDRESS   responds to HTTP with the address that answered a gRPC call to tenure:///web
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"

	tenure "example.org/tenure.git/clients/go"
)

func main() {
	server := http.Server{Addr: os.Args[2], Protocols: new(http.Protocols)}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)

	if os.Args[1] == "serve" {
		server.Handler = serve(server.Addr)
	} else {
		server.Handler = relay()
	}
	log.Fatal(server.ListenAndServe())
}

func serve(address string) http.HandlerFunc {
	server := grpc.NewServer()
	healthpb.RegisterHealthServer(server, health.NewServer())

	return func(response http.ResponseWriter, request *http.Request) {
		if request.ProtoMajor == 2 {
			server.ServeHTTP(response, request)
			return
		}
		fmt.Fprint(response, address)
	}
}

func relay() http.HandlerFunc {
	db, err := tenure.Open("")
	if err != nil {
		log.Fatal(err)
	}
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	connection, err := grpc.NewClient("tenure:///web", grpc.WithResolvers(db.Resolver()), plain)
	if err != nil {
		log.Fatal(err)
	}
	client := healthpb.NewHealthClient(connection)

	return func(response http.ResponseWriter, request *http.Request) {
		ctx, cancel := context.WithTimeout(request.Context(), time.Second)
		defer cancel()

		var instance peer.Peer
		if _, err := client.Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Peer(&instance)); err != nil {
			http.Error(response, err.Error(), http.StatusBadGateway)
			return
		}
		fmt.Fprint(response, instance.Addr)
	}
}
