// Replays clients/conformance/endpoints.json.

package tenure_test

import (
	"context"
	"errors"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/grpc"

	tenure "example.org/tenure.git/clients/go"
	"example.org/tenure.git/clients/go/tenuretest"
)

type endpointSamples struct {
	Accepted []struct {
		Text      string
		Endpoints []struct {
			Host    string
			Port    int
			TLSName string `json:"tls_name"`
		}
	}
	Refused []struct {
		Text   string
		Except []string
	}
}

func TestEndpointsLeadToTheirHostPortAndTLSName(t *testing.T) {
	var samples endpointSamples
	readShared(t, "endpoints.json", &samples)

	for _, sample := range samples.Accepted {
		for _, want := range sample.Endpoints {
			t.Run(sample.Text, func(t *testing.T) {
				server, trust := tenuretest.New(t).Endpoint(), tenure.Dialing()
				if want.TLSName != "" {
					config, trustsName := selfSigned(t, want.TLSName)
					server, trust = serveTLS(t, listen(t), config, respondEmpty), trustsName
				}

				// Only the expected address leads to the server.
				dialer := grpc.WithContextDialer(func(_ context.Context, address string) (net.Conn, error) {
					if !strings.EqualFold(address, net.JoinHostPort(want.Host, strconv.Itoa(want.Port))) {
						return nil, errors.New("dialed " + address)
					}
					return net.Dial("tcp", server)
				})
				_, err := connect(t, sample.Text, trust, tenure.Dialing(dialer)).KV().Get(t.Context(), "k")
				must(t, err)
			})
		}
	}
}

func TestInvalidEndpointsAreRefused(t *testing.T) {
	var samples endpointSamples
	readShared(t, "endpoints.json", &samples)

	for _, sample := range samples.Refused {
		if slices.Contains(sample.Except, "go") {
			connect(t, sample.Text)
			continue
		}

		_, err := tenure.Open(sample.Text)
		mentions(t, err, "endpoint")
		equal(t, strings.Contains(err.Error(), "secret"), false)
	}
}
