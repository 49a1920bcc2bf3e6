// A client of the JSON gateway that fails over as Patroni does. It uses plain connections, because with
// http.Client the scenario "patroni" takes 1.6 times the CPU time and over twice the memory in this
// process, which shares its cores with the members.

package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"time"
)

// retryPause is the pause after every endpoint has failed once.
const retryPause = 100 * time.Millisecond

// object is a JSON object. Values of type []byte are encoded as base64, as the gateway expects.
type object = map[string]any

// refusal is an error response that another attempt would not change.
type refusal struct{ error }

// connection is one HTTP/1.1 connection.
type connection struct {
	net.Conn
	reader *bufio.Reader
}

func dial(address string, deadline time.Time) (*connection, error) {
	socket, err := (&net.Dialer{Deadline: deadline}).Dial("tcp", address)
	if err != nil {
		return nil, err
	}
	return &connection{socket, bufio.NewReaderSize(socket, 1024)}, nil
}

// send sends a request, and returns the body of a successful response.
func (c *connection) send(path string, request any) (io.Reader, error) {
	body, err := json.Marshal(request)
	if err != nil {
		return nil, refusal{err}
	}
	method := http.MethodPost
	if path == "/version" {
		method = http.MethodGet
	}

	const format = "%s %s HTTP/1.1\r\nHost: %s\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s"
	if _, err := fmt.Fprintf(c, format, method, path, c.RemoteAddr(), len(body), body); err != nil {
		return nil, err
	}
	response, err := http.ReadResponse(c.reader, nil)
	if err != nil {
		return nil, err
	}
	if response.StatusCode == http.StatusOK {
		return response.Body, nil
	}

	text, _ := io.ReadAll(response.Body)
	err = fmt.Errorf("%s: %s", response.Status, text)
	if response.StatusCode != http.StatusServiceUnavailable && response.StatusCode != http.StatusGatewayTimeout {
		return nil, refusal{err}
	}
	return nil, err
}

// gateway sends one request at a time to one of several endpoints.
type gateway struct {
	addresses []string
	// timeout limits a call with all its attempts. Each endpoint gets an equal share.
	timeout time.Duration
	// moved, if it is set, is called after a call has succeeded on another endpoint.
	moved func()

	lock    sync.Mutex
	current int
	open    *connection
}

func newGateway(addresses []string, timeout time.Duration) *gateway {
	return &gateway{addresses: addresses, timeout: timeout}
}

// address returns the endpoint in use.
func (g *gateway) address() string {
	g.lock.Lock()
	defer g.lock.Unlock()
	return g.addresses[g.current]
}

// call sends a request, and decodes the response unless that is nil. After a failure it moves to the
// next endpoint, until the timeout. With a single endpoint it makes one attempt.
func (g *gateway) call(ctx context.Context, path string, request, response any) error {
	deadline := time.Now().Add(g.timeout)
	g.lock.Lock()
	defer g.lock.Unlock()

	for failures := 0; ctx.Err() == nil; failures++ {
		share := g.timeout / time.Duration(len(g.addresses))
		err := g.attempt(path, request, response, min(share, time.Until(deadline)))
		if err == nil {
			if failures > 0 && g.moved != nil {
				g.moved()
			}
			return nil
		}

		g.disconnect()
		if _, refused := errors.AsType[refusal](err); refused || len(g.addresses) == 1 || time.Now().After(deadline) {
			return fmt.Errorf("%s: %w", path, err)
		}
		g.current = (g.current + 1) % len(g.addresses)
		if (failures+1)%len(g.addresses) == 0 {
			_ = sleep(ctx, retryPause)
		}
	}
	return context.Cause(ctx)
}

func (g *gateway) attempt(path string, request, response any, limit time.Duration) error {
	deadline := time.Now().Add(limit)
	if g.open == nil {
		opened, err := dial(g.addresses[g.current], deadline)
		if err != nil {
			return err
		}
		g.open = opened
	}
	if err := g.open.SetDeadline(deadline); err != nil {
		return err
	}

	body, err := g.open.send(path, request)
	if err != nil {
		return err
	}
	text, err := io.ReadAll(body)
	if err != nil || response == nil {
		return err
	}
	return json.Unmarshal(text, response)
}

func (g *gateway) disconnect() {
	if g.open != nil {
		_ = g.open.Close()
		g.open = nil
	}
}

func (g *gateway) close() {
	g.lock.Lock()
	defer g.lock.Unlock()
	g.disconnect()
}

// grant returns the ID of a new lease.
func (g *gateway) grant(ctx context.Context, ttl time.Duration) (string, error) {
	var lease struct{ ID string }
	err := g.call(ctx, "/v3/lease/grant", object{"TTL": int(ttl.Seconds())}, &lease)
	return lease.ID, err
}

// keepAlive renews a lease, and returns false if the response has no TTL, which Patroni takes for a
// lost lease.
func (g *gateway) keepAlive(ctx context.Context, lease string) (bool, error) {
	var renewal struct{ Result struct{ TTL string } }
	err := g.call(ctx, "/v3/lease/keepalive", object{"ID": lease}, &renewal)
	return renewal.Result.TTL != "", err
}
