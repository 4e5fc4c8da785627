package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"path"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// gateway carries the unary calls of etcd's client as JSON, so both protocols get the same checks.
type gateway struct {
	// Always nil: streams are not supported.
	grpc.ClientConnInterface
	endpoint  string
	transport *http.Transport
}

func connectGateway(endpoint string, transport *http.Transport) clientv3.KV {
	connection := gateway{endpoint: endpoint, transport: transport}
	return clientv3.NewKVFromKVClient(pb.NewKVClient(connection), nil)
}

func (r *run) gatewayCaller(index int) caller {
	return caller{connectGateway(r.target(index), &http.Transport{}), r.ledger}
}

func (g gateway) Invoke(ctx context.Context, method string, request, reply any, _ ...grpc.CallOption) error {
	url := "http://" + g.endpoint + "/v3/kv/" + strings.ToLower(path.Base(method))
	encoded := must(protojson.Marshal(request.(proto.Message)))
	post := must(http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(encoded)))
	response, err := g.transport.RoundTrip(post)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	if response.StatusCode == http.StatusOK {
		return protojson.Unmarshal(body, reply.(proto.Message))
	}
	var failure struct {
		Code    codes.Code
		Message string
	}
	if json.Unmarshal(body, &failure) != nil || failure.Code == codes.OK {
		return fmt.Errorf("%s: %q", response.Status, body)
	}
	return status.Error(failure.Code, failure.Message)
}
