package robustness

import (
	"fmt"
	"slices"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// changes are what was done in each revision.
type changes map[int64][]model.EtcdOperation

// changesTold reconstructs the committed requests from what clients saw, above all from watch
// events.
func changesTold(reports []report.ClientReport) ([]model.EtcdRequest, error) {
	found := changes{}
	byTxn := changes{}
	writes := writesAsked(reports)
	// Nobody is told of compactions. One without an answer may have taken effect at any time.
	var inDoubt []model.EtcdRequest
	for _, client := range reports {
		for _, watch := range client.Watch {
			found.addAll(watched(watch))
		}
		for _, operation := range client.KeyValue {
			request := operation.Input.(model.EtcdRequest)
			response := operation.Output.(model.MaybeEtcdResponse)
			byTxn.addAll(answered(request, response))
			if request.Type == model.Compact && response.Error != "" {
				inDoubt = append(inDoubt, request)
			}
		}
	}
	// Watchers miss what was compacted before they came back.
	found.addAll(byTxn)
	found.addRead(reports, writes)
	last := int64(1)
	for revision := range found {
		last = max(last, revision)
	}
	requests := granted(writes)
	attached := map[string]int64{}
	for revision := int64(2); revision <= last; revision++ {
		operations := found[revision]
		if len(operations) == 0 {
			return nil, fmt.Errorf("no client was told of revision %d, the last is %d", revision, last)
		}
		lease := attach(operations, writes, attached)
		// A key with a lease was deleted, and no client was told of a transaction that did it: this is
		// taken for the end of the lease.
		if _, ok := byTxn[revision]; !ok && lease != 0 {
			revoke := &model.LeaseRevokeRequest{LeaseID: lease}
			requests = append(requests, model.EtcdRequest{Type: model.LeaseRevoke, LeaseRevoke: revoke})
			continue
		}
		txn := &model.TxnRequest{OperationsOnSuccess: operations}
		requests = append(requests, model.EtcdRequest{Type: model.Txn, Txn: txn})
	}
	return append(requests, inDoubt...), nil
}

// addAll keeps the more complete account of each revision: a watcher sees only the keys that it
// watches.
func (c changes) addAll(others changes) {
	for revision, operations := range others {
		if len(c[revision]) < len(operations) {
			c[revision] = operations
		}
	}
}

func watched(watch model.WatchOperation) changes {
	told := changes{}
	for _, response := range watch.Responses {
		for _, event := range response.Events {
			operation := model.EtcdOperation{Type: event.Type}
			if event.Type == model.DeleteOperation {
				operation.Delete = model.DeleteOptions{Key: event.Key}
			} else {
				operation.Put = model.PutOptions{Key: event.Key, Value: event.Value}
			}
			told[event.Revision] = append(told[event.Revision], operation)
		}
	}
	return told
}

// answered gives what a transaction has changed.
func answered(request model.EtcdRequest, response model.MaybeEtcdResponse) changes {
	done := changes{}
	if request.Type != model.Txn || response.Error != "" || response.Txn == nil {
		return done
	}
	operations := request.Txn.OperationsOnSuccess
	if response.Txn.Failure {
		operations = request.Txn.OperationsOnFailure
	}
	for at, operation := range operations {
		isDeletion := operation.Type == model.DeleteOperation && response.Txn.Results[at].Deleted != 0
		if operation.Type == model.PutOperation || isDeletion {
			done[response.Revision] = append(done[response.Revision], operation)
		}
	}
	return done
}

// write is a put that a client asked for. Every put has a value of its own, so key and value
// identify it.
type write struct {
	lease int64
	// operations are all that belong to the same transaction.
	operations []model.EtcdOperation
}

type writes map[model.PutOptions]write

func writesAsked(reports []report.ClientReport) writes {
	asked := writes{}
	for _, client := range reports {
		for _, operation := range client.KeyValue {
			if request := operation.Input.(model.EtcdRequest); request.Type == model.Txn {
				asked.add(request.Txn.OperationsOnSuccess)
				asked.add(request.Txn.OperationsOnFailure)
			}
		}
	}
	return asked
}

func (w writes) add(operations []model.EtcdOperation) {
	for _, operation := range operations {
		if operation.Type == model.PutOperation {
			put := model.PutOptions{Key: operation.Put.Key, Value: operation.Put.Value}
			w[put] = write{operation.Put.LeaseID, operations}
		}
	}
}

// addRead adds writes that nobody was told of, but somebody has read.
func (c changes) addRead(reports []report.ClientReport, asked writes) {
	for _, client := range reports {
		for _, operation := range client.KeyValue {
			response := operation.Output.(model.MaybeEtcdResponse)
			if response.Range == nil {
				continue
			}
			for _, kv := range response.Range.KVs {
				write, ok := asked[model.PutOptions{Key: kv.Key, Value: kv.Value}]
				if _, known := c[kv.ModRevision]; ok && !known {
					c[kv.ModRevision] = slices.Clone(write.operations)
				}
			}
		}
	}
}

func granted(asked writes) []model.EtcdRequest {
	var requests []model.EtcdRequest
	known := map[int64]bool{}
	for _, write := range asked {
		if write.lease != 0 && !known[write.lease] {
			known[write.lease] = true
			grant := &model.LeaseGrantRequest{LeaseID: write.lease}
			requests = append(requests, model.EtcdRequest{Type: model.LeaseGrant, LeaseGrant: grant})
		}
	}
	return requests
}

// attach gives puts their leases, and returns the lease of what is deleted.
func attach(
	operations []model.EtcdOperation, asked writes, attached map[string]int64,
) int64 {
	lease := int64(0)
	for at := range operations {
		operation := &operations[at]
		if operation.Type == model.PutOperation {
			put := model.PutOptions{Key: operation.Put.Key, Value: operation.Put.Value}
			operation.Put.LeaseID = asked[put].lease
			attached[put.Key] = asked[put].lease
		} else if operation.Type == model.DeleteOperation {
			lease = attached[operation.Delete.Key]
			delete(attached, operation.Delete.Key)
		}
	}
	return lease
}
