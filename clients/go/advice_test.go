// Advice in the errors of a client with wrong settings.

package tenure_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	tenure "example.org/tenure.git/clients/go"
)

func TestClientWithoutTLSGetsAdvice(t *testing.T) {
	config, _ := selfSigned(t, "127.0.0.1")
	db := connect(t, serveTLS(t, listen(t), config, respondEmpty), tenure.Timeout(200*time.Millisecond))
	eventually(t, "the error has advice", func() bool {
		_, err := db.KV().Get(t.Context(), "k")
		return strings.Contains(err.Error(), "TENURE_CACERT")
	})
}

func TestRefusalGetsAdviceAndKeepsItsText(t *testing.T) {
	const text = "etcdserver: user name is empty"
	server := start(t)
	mentions(t, connect(t, server.ask("peer")).Lock("job").Do(t.Context(), nothing), "peer port")

	refuse := intercept("", func(exchange) error { return status.Error(codes.InvalidArgument, text) })
	_, err := connect(t, server.endpoint, refuse).KV().Get(t.Context(), "k")
	mentions(t, err, "TENURE_USER")
	refused, _ := errors.AsType[*tenure.RefusedError](err)
	equal(t, refused.Text, text)
}
