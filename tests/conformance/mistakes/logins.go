package main

import (
	"context"
	"crypto/rand"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// serveLogins stores a token for each login, and looks it up for the user's next request.
// See https://github.com/gravitational/teleport/pull/16941.
func serveLogins(client *clientv3.Client, isCorrected bool) {
	isValid := isTokenValidLocally
	if isCorrected {
		isValid = isTokenValid
	}
	for {
		token := rand.Text()
		retry(func(ctx context.Context) (*clientv3.PutResponse, error) {
			return client.Put(ctx, "tokens/"+token, "ann")
		})
		isAccepted := retry(func(ctx context.Context) (bool, error) {
			return isValid(ctx, client, token)
		})
		if !isAccepted {
			log.Print("access denied: token not found")
		}
		time.Sleep(pace)
	}
}

func isTokenValid(ctx context.Context, client *clientv3.Client, token string) (bool, error) {
	// A read is linearizable by default, so it reflects every acknowledged write.
	response, err := client.Get(ctx, "tokens/"+token)
	if err != nil {
		return false, err
	}
	return response.Count > 0, nil
}

func isTokenValidLocally(ctx context.Context, client *clientv3.Client, token string) (bool, error) {
	// Mistake: a server that lags reports a new token as missing.
	response, err := client.Get(ctx, "tokens/"+token, clientv3.WithSerializable())
	if err != nil {
		return false, err
	}
	return response.Count > 0, nil
}
