package tenure_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	tenure "example.org/tenure.git/clients/go"
)

type jsonObject = map[string]any

// trafficRow is an instance of clients/conformance/traffic.json.
type trafficRow struct {
	ID            string
	Weight, Share int
	Health        []string
	Changes       []jsonObject
}

func callRegistry(t *testing.T, method string, request jsonObject) {
	t.Helper()
	body, err := json.Marshal(request)
	must(t, err)

	endpoint, _, _ := strings.Cut(strings.TrimPrefix(cluster(t), "http://"), ",")
	response, err := http.Post("http://"+endpoint+"/v1/registry/"+method, "application/json", bytes.NewReader(body))
	must(t, err)
	must(t, response.Body.Close())
	equal(t, response.StatusCode, http.StatusOK)
}

// serveRows starts and registers a gRPC server per row. It returns the service, and the shares by port.
func serveRows(t *testing.T, rows []trafficRow) (string, map[int]int) {
	service := fmt.Sprintf("traffic-%x", time.Now().UnixNano())
	callRegistry(t, "set-policy", jsonObject{"service": service, "policy": jsonObject{"down": 1}})
	server := grpc.NewServer()
	healthpb.RegisterHealthServer(server, health.NewServer())
	t.Cleanup(server.Stop)

	shares := map[int]int{}
	for _, row := range rows {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		must(t, err)
		background(func() error { return server.Serve(listener) })
		port := listener.Addr().(*net.TCPAddr).Port
		if row.Share > 0 {
			shares[port] = row.Share
		}

		callRegistry(t, "register", jsonObject{"health": row.Health[0], "registration": jsonObject{
			"service": service, "id": row.ID, "incarnation": 1, "ttl_s": 600, "weight": row.Weight,
			"endpoints": []jsonObject{{"host": "127.0.0.1", "port": port}},
		}})
		for _, reported := range row.Health[1:] {
			beat := jsonObject{"service": service, "id": row.ID, "incarnation": 1, "health": reported}
			callRegistry(t, "beat", jsonObject{"heartbeats": []jsonObject{beat}})
		}
		for _, change := range row.Changes {
			change["service"], change["id"] = service, row.ID
			callRegistry(t, "set-instance", change)
		}
	}
	return service, shares
}

// dialService returns a function that calls the service, and returns the port that responded.
func dialService(t *testing.T, service string, options ...grpc.DialOption) func() (int, error) {
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	options = append(options, plain, grpc.WithResolvers(connect(t, cluster(t)).Resolver()))
	connection, err := grpc.NewClient("tenure:///"+service, options...)
	must(t, err)
	t.Cleanup(func() { must(t, connection.Close()) })

	return func() (int, error) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		var server peer.Peer
		_, err := healthpb.NewHealthClient(connection).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Peer(&server))
		if err != nil {
			return 0, err
		}
		return server.Addr.(*net.TCPAddr).Port, nil
	}
}

// followsShares reports whether draw returns the ports in proportion to their shares.
func followsShares(t *testing.T, shares map[int]int, draw func() (int, bool)) bool {
	const draws = 100
	counts := map[int]float64{}
	for range draws {
		port, ok := draw()
		if ok && shares[port] == 0 {
			t.Fatalf("port %d receives traffic, but the shares are %v", port, shares)
		}
		counts[port]++
	}

	total := 0
	for _, share := range shares {
		total += share
	}
	for port, share := range shares {
		if math.Abs(counts[port]/draws-float64(share)/float64(total)) > 0.05 {
			return false
		}
	}
	return true
}

func TestResolversFollowTrafficTable(t *testing.T) {
	var table struct{ Services map[string][]trafficRow }
	readShared(t, "traffic.json", &table)

	for name, rows := range table.Services {
		t.Run(name, func(t *testing.T) {
			service, shares := serveRows(t, rows)
			found, err := connect(t, cluster(t)).Resolve(t.Context(), service)
			must(t, err)
			pick := func() (int, bool) {
				instance, ok := found.Pick()
				return instance.Port, ok
			}
			eventually(t, "picks follow the shares", func() bool { return followsShares(t, shares, pick) })

			call := dialService(t, service)
			route := func() (int, bool) {
				port, err := call()
				return port, err == nil
			}
			eventually(t, "calls follow the shares", func() bool { return followsShares(t, shares, route) })
		})
	}
}

func TestGRPCKeepsDefaultServiceConfig(t *testing.T) {
	passing := []string{"HEALTH_PASSING"}
	service, _ := serveRows(t, []trafficRow{{ID: "a", Weight: 1, Health: passing}, {ID: "b", Weight: 1, Health: passing}})

	limited := grpc.WithDefaultServiceConfig(`{"methodConfig":[{"name":[{}],"maxResponseMessageBytes":1}]}`)
	_, err := dialService(t, service, limited)()
	equal(t, status.Code(err), codes.ResourceExhausted)

	call := dialService(t, service, grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy":"pick_first"}`))
	ports := map[int]bool{}
	for range 50 {
		port, err := call()
		must(t, err)
		ports[port] = true
	}
	equal(t, len(ports), 1)
}

func TestDrainOfThisMachineReachesOnlyItsOwnInstances(t *testing.T) {
	db := connect(t, cluster(t))
	service := fmt.Sprintf("hosts-%x", time.Now().UnixNano())
	hostname, err := os.Hostname()
	must(t, err)
	callRegistry(t, "set-host-drain", jsonObject{"service": service, "host": hostname})

	for _, host := range []string{"", "127.0.0.1", hostname + ".example", "203.0.113.9"} {
		_, err := db.Register(t.Context(), tenure.Instance{Service: service, Host: host, Port: 80})
		must(t, err)
	}

	resolver, err := db.Resolve(t.Context(), service)
	must(t, err)
	equal(t, len(resolver.All()), 1)
	equal(t, resolver.All()[0].Host, "203.0.113.9")
}
