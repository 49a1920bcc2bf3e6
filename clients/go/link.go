// A connection together with the metadata that the library adds to a request.

package tenure

import (
	"context"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// link is the way of one attempt to its member.
type link struct {
	*connection
	// clusterID makes members of other clusters refuse the request. It is empty while unknown.
	clusterID string
	// token is nil without a login.
	token *string
}

// credentials returns the metadata entry for the token. The value is empty if there is none.
func (l link) credentials() (key, value string) {
	switch l.token {
	case nil:
		return "", ""
	case authDisabled:
		// Once authentication is enabled, the server asks for a login instead of taking the client's
		// certificate for its user.
		return "tenure-has-password", "true"
	}
	return "authorization", *l.token
}

// outgoing adds the metadata to a context.
func (l link) outgoing(ctx context.Context) context.Context {
	if l.clusterID != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, clusterIDKey, l.clusterID)
	}
	if key, value := l.credentials(); value != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, key, value)
	}
	return ctx
}

// invoke makes a call. If the application has no interceptors and no metadata, it goes straight to the
// multiplexer.
func (l link) invoke(ctx context.Context, method string, in, out proto.Message) error {
	kind, isMultiplexed := multiplexedMethods[method]
	if isMultiplexed && l.multiplexer.isDirect && !hasMetadata(ctx) {
		request := multiplexedCall{method: kind, in: in, out: out, clusterID: l.clusterID}
		if key, value := l.credentials(); value != "" {
			request.metadata = map[string]string{key: value}
		}
		if done, err := l.multiplexer.carry(ctx, l.ClientConn, request); done {
			return err
		}
	}
	return l.Invoke(l.outgoing(ctx), method, in, out)
}

func hasMetadata(ctx context.Context) bool {
	_, found := metadata.FromOutgoingContext(ctx)
	return found
}
