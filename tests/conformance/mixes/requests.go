package main

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// caller sends requests on one connection, and checks the responses against the ledger. Each
// request takes consecutive keys of one dataset.
type caller struct {
	kv     clientv3.KV
	ledger *ledger
}

func (c caller) get(ctx context.Context, keys ...string) error {
	var options []clientv3.OpOption
	if len(keys) > 1 {
		options = append(options, clientv3.WithRange(rangeEnd(keys)))
	}
	response, err := c.kv.Get(ctx, keys[0], options...)
	if err != nil {
		return err
	}
	c.ledger.checkPairs(keys, response.Kvs)
	return nil
}

func (c caller) stream(ctx context.Context, keys []string) error {
	parts, err := c.kv.GetStream(ctx, keys[0], clientv3.WithRange(rangeEnd(keys)))
	if err != nil {
		return err
	}
	response, err := clientv3.GetStreamToGetResponse(parts)
	if err != nil {
		return err
	}
	c.ledger.checkPairs(keys, response.Kvs)
	return nil
}

// put writes the next version of the keys, in a transaction if there are several.
func (c caller) put(ctx context.Context, keys []string, version int64, options ...clientv3.OpOption) error {
	var puts []clientv3.Op
	for _, key := range keys {
		puts = append(puts, clientv3.OpPut(key, valueOf(key, version), options...))
	}
	request := puts[0]
	if len(puts) > 1 {
		isUnchanged := clientv3.Compare(clientv3.Version(keys[0]), "=", version-1)
		request = clientv3.OpTxn([]clientv3.Cmp{isUnchanged}, puts, nil)
	}
	response, err := c.kv.Do(ctx, request)
	c.ledger.recordWrite(keys, version, err)
	if err != nil {
		return err
	}
	if request.IsTxn() {
		c.ledger.recordRevision(response.Txn().Header.Revision, len(keys))
	} else {
		c.ledger.recordRevision(response.Put().Header.Revision, 1)
	}
	return nil
}

func (c caller) delete(ctx context.Context, keys []string, hasPrevKV bool) error {
	options := []clientv3.OpOption{clientv3.WithRange(rangeEnd(keys))}
	if hasPrevKV {
		options = append(options, clientv3.WithPrevKV())
	}
	response, err := c.kv.Delete(ctx, keys[0], options...)
	if err == nil {
		c.ledger.recordRevision(response.Header.Revision, int(response.Deleted))
		if hasPrevKV {
			c.ledger.checkPairs(keys, response.PrevKvs)
		}
	}
	c.ledger.recordWrite(keys, absent, err)
	return err
}
