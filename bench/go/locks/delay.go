// A proxy that puts a port at another site.

package main

import (
	"context"
	"net"
	"slices"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
)

// chunksInTransitMax limits the memory of one direction of a connection.
const chunksInTransitMax = 1024

// delayPort forwards one port to another with an added round trip. It listens until ctx ends.
func delayPort(ctx context.Context, from, to int, roundTrip time.Duration) error {
	listener, err := net.Listen("tcp", servers.Loopback(from))
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { listener.Close() })

	go func() {
		for {
			caller, err := listener.Accept()
			if err != nil {
				return
			}
			if server, err := net.Dial("tcp", servers.Loopback(to)); err != nil {
				caller.Close()
			} else {
				go copyLate(server, caller, roundTrip/2)
				go copyLate(caller, server, roundTrip/2)
			}
		}
	}()
	return nil
}

// copyLate delivers all bytes after a delay, without limiting their rate, and then closes the receiver.
func copyLate(receiver, sender net.Conn, delay time.Duration) {
	defer receiver.Close()
	deliveries := make(chan func(), chunksInTransitMax)

	go func() {
		defer close(deliveries)
		buffer := make([]byte, 32<<10)
		for {
			count, err := sender.Read(buffer)
			if err != nil {
				return
			}

			chunk, arrival := slices.Clone(buffer[:count]), time.After(delay)
			deliveries <- func() {
				<-arrival
				// After an error, the opposite direction closes the sender.
				_, _ = receiver.Write(chunk)
			}
		}
	}()

	for deliver := range deliveries {
		deliver()
	}
}
