package tenuretest

import (
	"context"

	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

func (s *Server) register(in *wire.RegisterRequest) (proto.Message, error) {
	own := in.GetRegistration()
	weight := uint32(100)
	if own.Weight != nil {
		weight = own.GetWeight()
	}
	s.revision++
	instance := &wire.Instance{Registration: own, Weight: weight, Health: in.GetHealth(), ModRevision: s.revision}
	s.instances[[2]string{own.GetService(), own.GetId()}] = instance
	s.notify()
	return &wire.RegisterResponse{Outcome: wire.RegisterResponse_REGISTERED, Instance: instance, TtlS: 15}, nil
}

func (s *Server) heartbeat(in *wire.HeartbeatRequest) (proto.Message, error) {
	out := &wire.HeartbeatResponse{}
	for _, beat := range in.GetHeartbeats() {
		result := &wire.HeartbeatResult{Outcome: wire.HeartbeatResult_NOT_REGISTERED}
		key := [2]string{beat.GetService(), beat.GetId()}
		if known := s.instances[key]; known != nil {
			s.instances[key] = proto.CloneOf(known)
			s.instances[key].Health = beat.GetHealth()
			result.Outcome = wire.HeartbeatResult_ALIVE
		}
		out.Results = append(out.Results, result)
	}
	s.notify()
	return out, nil
}

func (s *Server) deregister(in *wire.DeregisterRequest) (proto.Message, error) {
	delete(s.instances, [2]string{in.GetService(), in.GetId()})
	s.notify()
	return &wire.DeregisterResponse{Outcome: wire.DeregisterResponse_DEREGISTERED}, nil
}

// setInstance starts or ends a drain.
func (s *Server) setInstance(in *wire.SetInstanceRequest) (proto.Message, error) {
	key := [2]string{in.GetService(), in.GetId()}
	known := s.instances[key]
	switch {
	case known == nil:
		return &wire.SetInstanceResponse{Outcome: wire.SetInstanceResponse_NOT_REGISTERED}, nil
	case proto.Equal(known.GetDrain(), in.GetDrain()):
		return &wire.SetInstanceResponse{Outcome: wire.SetInstanceResponse_SET, Instance: known}, nil
	case in.GetIfRevision() != 0 && in.GetIfRevision() != known.GetModRevision():
		return &wire.SetInstanceResponse{Outcome: wire.SetInstanceResponse_CHANGED, Instance: known}, nil
	}

	s.revision++
	changed := proto.CloneOf(known)
	changed.Drain, changed.ModRevision = in.GetDrain(), s.revision
	s.instances[key] = changed
	s.notify()
	return &wire.SetInstanceResponse{Outcome: wire.SetInstanceResponse_SET, Instance: changed}, nil
}

func (s *Server) instancesOf(ctx context.Context, in *wire.WatchInstancesRequest, send func(proto.Message) error) error {
	told := -1
	for {
		var found []*wire.Instance
		if !s.untilChange(ctx, send, &wire.WatchInstancesResponse{}, func() bool {
			found = nil
			for key, instance := range s.instances {
				able := instance.GetHealth() == wire.Health_HEALTH_PASSING || instance.GetHealth() == wire.Health_HEALTH_WARNING
				if key[0] == in.GetServices().GetService() && able && instance.GetDrain() == nil {
					found = append(found, instance)
				}
			}
			return len(found) != told
		}) {
			return nil
		}
		told = len(found)
		part := &wire.WatchInstancesResponse_SnapshotPart{Instances: found}
		end := &wire.WatchInstancesResponse_SnapshotEnd{Revision: 1}
		for _, event := range []*wire.WatchInstancesResponse{
			{Event: &wire.WatchInstancesResponse_Reset_{Reset_: &wire.WatchInstancesResponse_Reset{}}},
			{Event: &wire.WatchInstancesResponse_SnapshotPart_{SnapshotPart: part}},
			{Event: &wire.WatchInstancesResponse_SnapshotEnd_{SnapshotEnd: end}},
		} {
			if err := send(event); err != nil {
				return err
			}
		}
	}
}
