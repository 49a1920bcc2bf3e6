// Sends a connection's acquisitions, releases and renewals over one stream, which costs far less than
// a unary call for each.

package tenure

import (
	"context"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

const (
	// streamCallsMax limits the unanswered calls of a stream. Further ones are sent as unary calls.
	streamCallsMax = 256
	// streamBytesMax is the number of bytes after which a stream is replaced. Proxies limit the body
	// of a request, nginx to 1 MiB by default.
	streamBytesMax = 512 << 10
	// successorBytes is the number after which the next stream is opened, so that it is ready in time.
	successorBytes = streamBytesMax * 3 / 4
	// directBytesMax is the size of the unanswered calls up to which sending cannot block. gRPC buffers
	// 64 KiB per stream, whatever the peer's flow control allows.
	directBytesMax = 32 << 10
	// streamMessageMax is the size above which a request is sent as a unary call.
	streamMessageMax = 16 << 10
	// streamMetadataMax is the server's limit for the metadata entries of a call.
	streamMetadataMax = 32
	// reopenAfter is the time for which unary calls are used after a stream has failed.
	reopenAfter = 5 * time.Second
)

var multiplexedMethods = map[string]wire.MultiplexedRequest_Method{
	"/tenure.v1.Locks/Acquire":            wire.MultiplexedRequest_ACQUIRE,
	"/tenure.v1.Locks/Release":            wire.MultiplexedRequest_RELEASE,
	"/tenure.v1.Sessions/Beat":            wire.MultiplexedRequest_BEAT,
	"/tenure.v1.Sessions/EndAcquisitions": wire.MultiplexedRequest_END_ACQUISITIONS,
}

// multiplexer is an interceptor of a connection. It follows those of the application, so they still
// see every call. No call waits for the stream: until that is known to work, calls are unary.
type multiplexer struct {
	// isDirect: the application has no interceptors and no per-RPC credentials.
	isDirect bool

	lock sync.Mutex
	// stream accepts calls, or is nil.
	stream  *callStream
	opening bool
	retryAt moment
}

// multiplexedCall is a call that a stream may carry.
type multiplexedCall struct {
	method    wire.MultiplexedRequest_Method
	in, out   proto.Message
	clusterID string
	// metadata has the other entries.
	metadata map[string]string
}

// intercept sends a call over the stream if possible, and otherwise as a unary call.
func (m *multiplexer) intercept(
	ctx context.Context, method string, in, out any,
	connection *grpc.ClientConn, unary grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	if kind, found := multiplexedMethods[method]; found && !needsOwnCall(options) {
		if entries, ok := textMetadata(ctx); ok {
			request := multiplexedCall{kind, in.(proto.Message), out.(proto.Message), entries[clusterIDKey], entries}
			delete(entries, clusterIDKey)
			if done, err := m.carry(ctx, connection, request); done {
				return err
			}
		}
	}
	return unary(ctx, method, in, out, connection, options...)
}

// carry sends a call over the stream. It returns false if a unary call is needed.
func (m *multiplexer) carry(ctx context.Context, connection *grpc.ClientConn, call multiplexedCall) (bool, error) {
	stream := m.current(connection, call)
	if stream == nil || ctx.Err() != nil {
		return false, nil
	}
	pending := stream.start(call)
	if pending == nil {
		return false, nil
	}
	err := stream.await(ctx, pending, call.out)
	if m.isDirect || !needsLogin(err) {
		return true, err
	}

	// gRPC asks for per-RPC credentials once per stream, so they may have expired since. The unary call
	// and the next stream get fresh ones.
	stream.retire()
	if hintOf(err).mayBeDone {
		// The caller must learn of the unknown outcome before it repeats the call.
		return true, &hinted{err, hint{retryHere, true}}
	}
	return false, nil
}

// textMetadata returns the metadata of a context, or false if only a unary call can carry it.
func textMetadata(ctx context.Context) (map[string]string, bool) {
	entries, _ := metadata.FromOutgoingContext(ctx)
	texts := make(map[string]string, len(entries))
	for name, values := range entries {
		if len(values) != 1 || !isPrintable(name) || !isPrintable(values[0]) || strings.HasSuffix(name, "-bin") {
			return nil, false
		}
		texts[name] = values[0]
	}
	return texts, len(texts) <= streamMetadataMax
}

// needsOwnCall reports whether the application has set an option, such as credentials or a receiver of
// trailers, that only a unary call can honour.
func needsOwnCall(options []grpc.CallOption) bool {
	for _, option := range options {
		if _, isOurs := option.(grpc.MaxRecvMsgSizeCallOption); !isOurs {
			return true
		}
	}
	return false
}

// isOpen reports whether a stream accepts calls.
func (m *multiplexer) isOpen() bool {
	m.lock.Lock()
	defer m.lock.Unlock()
	return m.stream != nil && !m.stream.isRetired()
}

// current returns the stream for a call, or nil. It may open the next one in the background.
func (m *multiplexer) current(connection *grpc.ClientConn, call multiplexedCall) *callStream {
	m.lock.Lock()
	defer m.lock.Unlock()

	if m.stream != nil && m.stream.isRetired() {
		m.stream = nil
	}
	if !m.opening && (m.stream == nil || m.stream.sentBytes.Load() >= successorBytes) {
		// Renewals alone are too rare to need a stream.
		_, isForLock := call.in.(interface{ GetAcquisitionId() int64 })
		if isForLock && m.retryAt.until() == 0 {
			m.opening = true
			go m.serve(connection, call.clusterID)
		}
	}
	return m.stream
}

// serve opens a stream, and delivers its responses until it ends.
func (m *multiplexer) serve(connection *grpc.ClientConn, clusterID string) {
	stream, err := openCallStream(connection, clusterID, m.isDirect)

	m.lock.Lock()
	if m.stream != nil {
		m.stream.retire()
	}
	m.stream, m.opening = stream, false
	if err != nil {
		m.retryAt = now().after(reopenAfter)
	}
	m.lock.Unlock()

	if err == nil && stream.receive() {
		m.lock.Lock()
		m.retryAt = now().after(reopenAfter)
		m.lock.Unlock()
	}
}

// callStream is one stream of the Multiplexer service.
type callStream struct {
	grpc grpc.ClientStream
	// clusterID is in the metadata of the stream, so its calls need not repeat it.
	clusterID string
	// isDirect lets callers send for themselves while that cannot block.
	isDirect bool
	// close cancels the stream.
	close context.CancelFunc
	// outgoing keeps flow control from blocking callers beyond their deadlines.
	outgoing chan *wire.MultiplexedRequest
	// queued counts the requests in outgoing, and the one being sent. It grows only under the lock.
	queued    atomic.Int64
	sentBytes atomic.Int64

	lock   sync.Mutex
	lastID uint64
	// unanswered includes cancelled calls, since they count against the server's limit.
	unanswered      map[uint64]*pendingCall
	callers         int
	unansweredBytes int
	// retired makes the stream refuse calls. Its last caller closes it.
	retired bool
}

type pendingCall struct {
	id       uint64
	size     int
	response atomic.Pointer[wire.MultiplexedResponse]
	// waker signals that the response may have arrived.
	waker chan struct{}
}

func (p *pendingCall) deliver(response *wire.MultiplexedResponse) {
	p.response.Store(response)
	offer(p.waker, struct{}{})
}

// spareCalls has pending calls whose response has been taken.
var spareCalls = sync.Pool{New: func() any { return &pendingCall{waker: make(chan struct{}, 1)} }}

// spareResponses has decoded responses that no interceptor can have kept.
var spareResponses = sync.Pool{New: func() any { return new(wire.MultiplexedResponse) }}

// openCallStream returns a stream once the server's first message has passed any proxies.
func openCallStream(connection *grpc.ClientConn, clusterID string, isDirect bool) (*callStream, error) {
	ctx, cancel := context.WithCancel(link{clusterID: clusterID}.outgoing(context.Background()))
	timeout := time.AfterFunc(attemptTimeout, cancel)

	description := &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}
	opened, err := connection.NewStream(ctx, description, "/tenure.v1.Multiplexer/Run")
	if err == nil {
		err = opened.RecvMsg(&wire.MultiplexedResponse{})
	}
	if !timeout.Stop() {
		err = errSilent
	}
	if err != nil {
		cancel()
		return nil, err
	}

	stream := &callStream{
		grpc: opened, clusterID: clusterID, isDirect: isDirect, close: cancel,
		outgoing:   make(chan *wire.MultiplexedRequest, streamCallsMax),
		unanswered: map[uint64]*pendingCall{},
	}
	go stream.send(ctx)
	return stream, nil
}

func (s *callStream) isRetired() bool {
	s.lock.Lock()
	defer s.lock.Unlock()
	return s.retired
}

// retire makes the stream refuse calls, and closes it once it has no callers.
func (s *callStream) retire() {
	s.lock.Lock()
	defer s.lock.Unlock()

	s.retired = true
	if s.callers == 0 {
		s.close()
	}
}

// start queues a call, whose caller must then await it. It returns nil if the stream cannot take it.
func (s *callStream) start(call multiplexedCall) *pendingCall {
	if call.clusterID != "" && call.clusterID != s.clusterID {
		entries := map[string]string{clusterIDKey: call.clusterID}
		maps.Copy(entries, call.metadata)
		call.metadata = entries
	}
	request, size := call.encode()
	if request == nil {
		return nil
	}

	s.lock.Lock()
	defer s.lock.Unlock()
	if s.retired || len(s.unanswered) >= streamCallsMax {
		return nil
	}

	s.lastID++
	request.Id = s.lastID
	if !s.submit(request) {
		return nil
	}

	pending := spareCalls.Get().(*pendingCall)
	pending.id, pending.size = s.lastID, size
	s.unanswered[pending.id] = pending
	s.unansweredBytes += size
	s.callers++
	s.retired = s.sentBytes.Add(int64(size)) >= streamBytesMax
	return pending
}

// submit sends or queues a request, and never blocks. It returns false if the queue is full. The lock
// must be held.
func (s *callStream) submit(request *wire.MultiplexedRequest) bool {
	switch queued := s.queued.Load(); {
	case queued == 0 && s.isDirect && s.unansweredBytes <= directBytesMax:
		// Receiving returns the actual error.
		_ = s.grpc.SendMsg(request)
	case queued < streamCallsMax:
		s.queued.Add(1)
		s.outgoing <- request
	default:
		return false
	}
	return true
}

// encode returns the message for a call, and an upper bound of its size together with that of its
// cancellation. It returns nil if only a unary call can carry the request.
func (c multiplexedCall) encode() (*wire.MultiplexedRequest, int) {
	const framingBytes, entryBytes = 48, 12

	message, err := proto.Marshal(c.in)
	size := len(message) + framingBytes
	for name, value := range c.metadata {
		size += len(name) + len(value) + entryBytes
	}
	if err != nil || size > streamMessageMax {
		return nil, 0
	}
	return &wire.MultiplexedRequest{Method: c.method, Message: message, Metadata: c.metadata}, size
}

// isPrintable reports whether text consists of printable ASCII characters, as gRPC's metadata must.
func isPrintable(text string) bool {
	return !strings.ContainsFunc(text, func(character rune) bool { return character < ' ' || character > '~' })
}

// await waits for a call's result, and returns the error that the unary call would have returned.
func (s *callStream) await(ctx context.Context, pending *pendingCall, out proto.Message) error {
	defer s.leave()

	response := pending.response.Swap(nil)
	for ; response == nil && ctx.Err() == nil; response = pending.response.Swap(nil) {
		awaitWaker(ctx, pending.waker)
	}
	if response == nil {
		s.lock.Lock()
		defer s.lock.Unlock()
		// If the queue is full, the call runs to its end, as after a cancellation that comes too late.
		s.submit(&wire.MultiplexedRequest{Id: pending.id, Method: wire.MultiplexedRequest_CANCEL})
		return status.FromContextError(ctx.Err()).Err()
	}

	spareCalls.Put(pending)
	if s.isDirect {
		defer spareResponses.Put(response)
	}
	return decodeResult(response, out)
}

// leave closes a retired stream after its last caller.
func (s *callStream) leave() {
	s.lock.Lock()
	defer s.lock.Unlock()

	s.callers--
	if s.retired && s.callers == 0 {
		s.close()
	}
}

func decodeResult(response *wire.MultiplexedResponse, out proto.Message) error {
	if response.GetCode() == int32(codes.OK) {
		if err := proto.Unmarshal(response.GetMessage(), out); err != nil {
			return status.Errorf(codes.Internal, "cannot decode the response: %v", err)
		}
		return nil
	}

	// The details are optional, so the status stands even if they cannot be decoded.
	failure := &statuspb.Status{}
	_ = proto.Unmarshal(response.GetDetails(), failure)
	failure.Code, failure.Message = response.GetCode(), response.GetError()
	return withHint(status.ErrorProto(failure), metadata.New(response.GetMetadata()))
}

// send writes the queued requests until the stream ends.
func (s *callStream) send(ctx context.Context) {
	for {
		select {
		case request := <-s.outgoing:
			if s.grpc.SendMsg(request) != nil {
				// Receiving returns the actual error.
				return
			}
			s.queued.Add(-1)
		case <-ctx.Done():
			return
		}
	}
}

// receive delivers responses until the stream ends. It returns true if that end was a failure.
func (s *callStream) receive() bool {
	defer s.close()

	for {
		response := spareResponses.Get().(*wire.MultiplexedResponse)
		if err := s.grpc.RecvMsg(response); err != nil {
			return s.fail(withHint(err, s.grpc.Trailer()))
		}

		s.lock.Lock()
		pending := s.unanswered[response.GetId()]
		if pending != nil {
			delete(s.unanswered, pending.id)
			s.unansweredBytes -= pending.size
		}
		s.lock.Unlock()

		if pending != nil {
			pending.deliver(response)
		}
	}
}

// fail ends the unanswered calls with an unknown outcome. It returns false if the stream was no longer
// in use.
func (s *callStream) fail(cause error) bool {
	s.lock.Lock()
	defer s.lock.Unlock()

	// The stream's own status code says nothing about its calls, and could pass for a refusal.
	text := "the stream has ended: " + status.Convert(cause).Message()
	hints := map[string]string{retryKey: retryElsewhere, executedKey: "unknown"}
	if retry := hintOf(cause).retry; retry == retryHere || retry == retryLogin {
		hints[retryKey] = retryHere
	}
	for _, pending := range s.unanswered {
		pending.deliver(&wire.MultiplexedResponse{Code: int32(codes.Unavailable), Error: text, Metadata: hints})
	}
	clear(s.unanswered)

	wasInUse := !s.retired || s.callers > 0
	s.retired = true
	return wasInUse
}
