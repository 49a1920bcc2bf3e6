package tenuretest

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// apply makes one revision of whatever change writes.
func (s *Server) apply(change func(revision int64)) {
	before := len(s.events)
	change(s.revision + 1)
	if len(s.events) > before {
		s.revision++
	}
	s.notify()
}

func (s *Server) write(key, value string, lease, revision int64) {
	pair := &etcd.KeyValue{
		Key: []byte(key), Value: []byte(value), Lease: lease, CreateRevision: revision, ModRevision: revision, Version: 1,
	}
	if known := s.keys[key]; known != nil {
		pair.CreateRevision, pair.Version = known.GetCreateRevision(), known.GetVersion()+1
	}
	s.keys[key] = pair
	s.events = append(s.events, &etcd.Event{Kv: pair})
}

func (s *Server) remove(key string, revision int64) {
	if s.keys[key] != nil {
		delete(s.keys, key)
		gone := &etcd.KeyValue{Key: []byte(key), ModRevision: revision}
		s.events = append(s.events, &etcd.Event{Type: etcd.Event_DELETE, Kv: gone})
	}
}

func liesIn(key, start, end []byte) bool {
	if len(end) == 0 {
		return bytes.Equal(key, start)
	}
	return bytes.Compare(key, start) >= 0 && (bytes.Equal(end, []byte{0}) || bytes.Compare(key, end) < 0)
}

// keysAt returns the keys as of a revision, or the current ones for 0.
func (s *Server) keysAt(revision int64) map[string]*etcd.KeyValue {
	if revision == 0 {
		return s.keys
	}

	keys := map[string]*etcd.KeyValue{}
	for _, event := range s.events {
		switch pair := event.GetKv(); {
		case pair.GetModRevision() > revision:
			return keys
		case event.GetType() == etcd.Event_DELETE:
			delete(keys, string(pair.GetKey()))
		default:
			keys[string(pair.GetKey())] = pair
		}
	}
	return keys
}

func selected(keys map[string]*etcd.KeyValue, start, end []byte) []*etcd.KeyValue {
	var found []*etcd.KeyValue
	for _, pair := range keys {
		if liesIn(pair.GetKey(), start, end) {
			found = append(found, pair)
		}
	}
	slices.SortFunc(found, func(a, b *etcd.KeyValue) int { return bytes.Compare(a.GetKey(), b.GetKey()) })
	return found
}

func (s *Server) keysIn(in *etcd.RangeRequest) (proto.Message, error) {
	found := selected(s.keysAt(in.GetRevision()), in.GetKey(), in.GetRangeEnd())
	out := &etcd.RangeResponse{Header: s.header(), Count: int64(len(found)), Kvs: found}
	if limit := int(in.GetLimit()); limit > 0 && limit < len(found) {
		out.Kvs, out.More = found[:limit], true
	}
	return out, nil
}

func (s *Server) put(in *etcd.PutRequest) (proto.Message, error) {
	operation := &etcd.RequestOp{Request: &etcd.RequestOp_RequestPut{RequestPut: in}}
	_, err := s.txn(&etcd.TxnRequest{Success: []*etcd.RequestOp{operation}})
	return &etcd.PutResponse{Header: s.header()}, err
}

func (s *Server) delete(in *etcd.DeleteRangeRequest) (proto.Message, error) {
	operation := &etcd.RequestOp{Request: &etcd.RequestOp_RequestDeleteRange{RequestDeleteRange: in}}
	_, err := s.txn(&etcd.TxnRequest{Success: []*etcd.RequestOp{operation}})
	return &etcd.DeleteRangeResponse{Header: s.header()}, err
}

func (s *Server) txn(in *etcd.TxnRequest) (proto.Message, error) {
	var out *etcd.TxnResponse
	var err error
	s.apply(func(revision int64) { out, err = s.run(in, revision) })
	if err != nil {
		return nil, err
	}
	out.Header = s.header()
	return out, nil
}

func (s *Server) run(in *etcd.TxnRequest, revision int64) (*etcd.TxnResponse, error) {
	out := &etcd.TxnResponse{Succeeded: true}
	for _, compare := range in.GetCompare() {
		out.Succeeded = out.Succeeded && s.holds(compare)
	}
	operations := in.GetSuccess()
	if !out.Succeeded {
		operations = in.GetFailure()
	}
	for _, operation := range operations {
		done := &etcd.ResponseOp{}
		switch request := operation.GetRequest().(type) {
		case *etcd.RequestOp_RequestPut:
			put := request.RequestPut
			if put.GetLease() != 0 && s.sessions[put.GetLease()] == nil {
				return nil, status.Error(codes.NotFound, "etcdserver: requested lease not found")
			}
			s.write(string(put.GetKey()), string(put.GetValue()), put.GetLease(), revision)
			done.Response = &etcd.ResponseOp_ResponsePut{ResponsePut: &etcd.PutResponse{}}
		case *etcd.RequestOp_RequestDeleteRange:
			found := selected(s.keys, request.RequestDeleteRange.GetKey(), request.RequestDeleteRange.GetRangeEnd())
			for _, pair := range found {
				s.remove(string(pair.GetKey()), revision)
			}
			done.Response = &etcd.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: &etcd.DeleteRangeResponse{Deleted: int64(len(found))}}
		case *etcd.RequestOp_RequestTxn:
			inner, err := s.run(request.RequestTxn, revision)
			if err != nil {
				return nil, err
			}
			done.Response = &etcd.ResponseOp_ResponseTxn{ResponseTxn: inner}
		case *etcd.RequestOp_RequestRange:
			found := selected(s.keys, request.RequestRange.GetKey(), request.RequestRange.GetRangeEnd())
			done.Response = &etcd.ResponseOp_ResponseRange{ResponseRange: &etcd.RangeResponse{Kvs: found}}
		}
		out.Responses = append(out.Responses, done)
	}
	return out, nil
}

// holds evaluates a condition on a single key.
func (s *Server) holds(compare *etcd.Compare) bool {
	known := s.keys[string(compare.GetKey())]
	if known == nil && compare.GetTarget() == etcd.Compare_VALUE {
		return false
	}

	order := map[etcd.Compare_CompareTarget]int{
		etcd.Compare_CREATE:  cmp.Compare(known.GetCreateRevision(), compare.GetCreateRevision()),
		etcd.Compare_MOD:     cmp.Compare(known.GetModRevision(), compare.GetModRevision()),
		etcd.Compare_VALUE:   bytes.Compare(known.GetValue(), compare.GetValue()),
		etcd.Compare_VERSION: cmp.Compare(known.GetVersion(), compare.GetVersion()),
		etcd.Compare_LEASE:   cmp.Compare(known.GetLease(), compare.GetLease()),
	}[compare.GetTarget()]

	switch compare.GetResult() {
	case etcd.Compare_GREATER:
		return order > 0
	case etcd.Compare_LESS:
		return order < 0
	case etcd.Compare_NOT_EQUAL:
		return order != 0
	}
	return order == 0
}

func (s *Server) watch(ctx context.Context, in *etcd.WatchRequest, send func(proto.Message) error) error {
	create := in.GetCreateRequest()
	place := 0
	for {
		var events []*etcd.Event
		if !s.untilChange(ctx, send, &etcd.WatchResponse{}, func() bool {
			events, place = s.events[place:], len(s.events)
			events = slices.DeleteFunc(slices.Clone(events), func(event *etcd.Event) bool {
				kv := event.GetKv()
				return kv.GetModRevision() < create.GetStartRevision() || !liesIn(kv.GetKey(), create.GetKey(), create.GetRangeEnd())
			})
			return len(events) > 0
		}) {
			return nil
		}
		if err := send(&etcd.WatchResponse{Events: events}); err != nil {
			return err
		}
	}
}

func (s *Server) grant(in *etcd.LeaseGrantRequest) (proto.Message, error) {
	id, ttl := in.GetID(), time.Duration(in.GetTTL())*time.Second
	if id == 0 {
		id = 7000 + leaseCount.Add(1)
	}
	s.sessions[id] = &session{ttl, s.now + ttl, map[int64]bool{}, map[int64]*wire.Revocation{}}
	return &etcd.LeaseGrantResponse{ID: id, TTL: in.GetTTL()}, nil
}

func (s *Server) revoke(in *etcd.LeaseRevokeRequest) (proto.Message, error) {
	s.endSession(in.GetID())
	s.serve()
	return &etcd.LeaseRevokeResponse{}, nil
}

func (s *Server) keepAlive(in *etcd.LeaseKeepAliveRequest) (proto.Message, error) {
	return &etcd.LeaseKeepAliveResponse{ID: in.GetID(), TTL: s.renew(in.GetID())}, nil
}

func (s *Server) open(in *wire.OpenSessionRequest) (proto.Message, error) {
	granted, _ := s.grant(&etcd.LeaseGrantRequest{TTL: in.GetTtl()})
	id := granted.(*etcd.LeaseGrantResponse).GetID()
	return &wire.OpenSessionResponse{Session: &wire.Session{Id: id, Ttl: in.GetTtl()}, TracksAcquisitions: true}, nil
}

func (s *Server) beat(in *wire.BeatRequest) (proto.Message, error) {
	out := &wire.BeatResponse{TracksAcquisitions: true}
	for _, id := range in.GetSessions() {
		out.Beats = append(out.Beats, &wire.Beat{Session: id, Ttl: s.renew(id), Report: s.report(id)})
	}
	return out, nil
}

func (s *Server) close(in *wire.CloseSessionRequest) (proto.Message, error) {
	_, err := s.revoke(&etcd.LeaseRevokeRequest{ID: in.GetSession()})
	return &wire.CloseSessionResponse{}, err
}

func (s *Server) renew(id int64) int64 {
	session := s.sessions[id]
	if session == nil {
		return 0
	}
	session.end = s.now + session.ttl
	return int64(session.ttl / time.Second)
}

func (s *Server) endSession(id int64) {
	if s.sessions[id] == nil {
		return
	}
	for place, q := range s.placesOf(id) {
		s.end(q, place)
	}
	delete(s.sessions, id)
	s.apply(func(revision int64) {
		for key, pair := range s.keys {
			if pair.GetLease() == id && !strings.HasPrefix(key, guardPrefix) {
				s.remove(key, revision)
			}
		}
	})
}
