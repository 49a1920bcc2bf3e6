// Transactions over several keys.

package tenure

import (
	"context"
	"errors"
	"fmt"
	"slices"

	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
)

// Txn is a transaction: if all conditions hold, the operations of Then run, otherwise those of Else.
// They run in order and create at most one revision. A branch may write each key only once.
type Txn struct {
	If   []Condition
	Then []Op
	Else []Op
}

// TxnResult is the outcome of a transaction.
type TxnResult struct {
	// Succeeded tells that all conditions held.
	Succeeded bool
	Revision  int64
	// Results has one element for each operation of the branch that ran.
	Results []OpResult
}

// OpResult is the outcome of one operation.
type OpResult struct {
	// Pairs has the keys that OpGet or OpList found.
	Pairs []Pair
	// Deleted is the number of keys that OpDelete or OpDeleteAll removed.
	Deleted int64
}

// Relation says how the stored operand of a condition must compare with the given one.
type Relation int32

// Relations for conditions.
const (
	Equal    = Relation(etcd.Compare_EQUAL)
	NotEqual = Relation(etcd.Compare_NOT_EQUAL)
	Less     = Relation(etcd.Compare_LESS)
	Greater  = Relation(etcd.Compare_GREATER)
)

// Condition is a condition on a key. The revision and version of a missing key are 0.
type Condition struct{ compare *etcd.Compare }

// Exists holds if the key exists.
func Exists(key string) Condition { return VersionIs(key, Greater, 0) }

// Missing holds if the key does not exist.
func Missing(key string) Condition { return VersionIs(key, Equal, 0) }

// ValueIs compares the value byte by byte. It never holds for a missing key.
func ValueIs(key string, relation Relation, value string) Condition {
	operand := &etcd.Compare_Value{Value: []byte(value)}
	return condition(key, relation, &etcd.Compare{Target: etcd.Compare_VALUE, TargetUnion: operand})
}

// RevisionIs compares Pair.Revision.
func RevisionIs(key string, relation Relation, revision int64) Condition {
	operand := &etcd.Compare_ModRevision{ModRevision: revision}
	return condition(key, relation, &etcd.Compare{Target: etcd.Compare_MOD, TargetUnion: operand})
}

// CreatedIs compares Pair.Created.
func CreatedIs(key string, relation Relation, revision int64) Condition {
	operand := &etcd.Compare_CreateRevision{CreateRevision: revision}
	return condition(key, relation, &etcd.Compare{Target: etcd.Compare_CREATE, TargetUnion: operand})
}

// VersionIs compares Pair.Version.
func VersionIs(key string, relation Relation, version int64) Condition {
	operand := &etcd.Compare_Version{Version: version}
	return condition(key, relation, &etcd.Compare{Target: etcd.Compare_VERSION, TargetUnion: operand})
}

func condition(key string, relation Relation, compare *etcd.Compare) Condition {
	compare.Key, compare.Result = []byte(key), etcd.Compare_CompareResult(relation)
	return Condition{compare}
}

// Op is an operation of a transaction.
type Op struct{ request *etcd.RequestOp }

// OpGet reads a key.
func OpGet(key string) Op { return rangeOp([]byte(key), nil) }

// OpList reads all keys with a prefix.
func OpList(prefix string) Op { return rangeOp(span(prefix)) }

// OpPut writes a key.
func OpPut(key, value string, options ...PutOption) Op {
	put := &etcd.PutRequest{Key: []byte(key), Value: []byte(value)}
	for _, option := range options {
		option(put)
	}
	return Op{&etcd.RequestOp{Request: &etcd.RequestOp_RequestPut{RequestPut: put}}}
}

// OpDelete deletes a key.
func OpDelete(key string) Op { return deleteOp([]byte(key), nil) }

// OpDeleteAll deletes all keys with a prefix.
func OpDeleteAll(prefix string) Op { return deleteOp(span(prefix)) }

func rangeOp(key, end []byte) Op {
	request := &etcd.RangeRequest{Key: key, RangeEnd: end}
	return Op{&etcd.RequestOp{Request: &etcd.RequestOp_RequestRange{RequestRange: request}}}
}

func deleteOp(key, end []byte) Op {
	request := &etcd.DeleteRangeRequest{Key: key, RangeEnd: end}
	return Op{&etcd.RequestOp{Request: &etcd.RequestOp_RequestDeleteRange{RequestDeleteRange: request}}}
}

// Txn runs a transaction. Under a grant that has ended, neither branch runs and the error is ErrStale.
func (k *KV) Txn(ctx context.Context, txn Txn) (TxnResult, error) {
	in, err := txn.request()
	if err != nil {
		return TxnResult{}, err
	}

	out := &etcd.TxnResponse{}
	if len(k.compares) == 0 {
		err := k.client.do(ctx, call{method: "/etcdserverpb.KV/Txn", in: in, out: out, once: true})
		return resultOf(out, out.GetHeader()), err
	}

	// Nested, because a guard that does not hold is an error, and a failed condition is not.
	out, err = k.guard(ctx, &etcd.RequestOp{Request: &etcd.RequestOp_RequestTxn{RequestTxn: in}})
	if err != nil {
		return TxnResult{}, err
	}
	return resultOf(out.GetResponses()[0].GetResponseTxn(), out.GetHeader()), nil
}

func (t Txn) request() (*etcd.TxnRequest, error) {
	if slices.Contains(t.If, Condition{}) || slices.Contains(t.Then, Op{}) || slices.Contains(t.Else, Op{}) {
		return nil, errors.New("the transaction has an empty condition or operation")
	}

	in := &etcd.TxnRequest{}
	for _, condition := range t.If {
		relation := int32(condition.compare.GetResult())
		if etcd.Compare_CompareResult_name[relation] == "" {
			return nil, fmt.Errorf("the condition on %q has the unknown relation %d", condition.compare.GetKey(), relation)
		}
		in.Compare = append(in.Compare, condition.compare)
	}
	for _, op := range t.Then {
		in.Success = append(in.Success, op.request)
	}
	for _, op := range t.Else {
		in.Failure = append(in.Failure, op.request)
	}
	return in, nil
}

func resultOf(out *etcd.TxnResponse, header *etcd.ResponseHeader) TxnResult {
	result := TxnResult{Succeeded: out.GetSucceeded(), Revision: header.GetRevision()}
	for _, response := range out.GetResponses() {
		one := OpResult{Deleted: response.GetResponseDeleteRange().GetDeleted()}
		for _, found := range response.GetResponseRange().GetKvs() {
			one.Pairs = append(one.Pairs, pairOf(found))
		}
		result.Results = append(result.Results, one)
	}
	return result
}
