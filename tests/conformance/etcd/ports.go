package integration

import (
	"fmt"
	"net"
	"os"

	"go.etcd.io/etcd/client/pkg/v3/testutil"
)

// Ports are claimed in blocks, as in tests/support/ports: whoever listens on the first port of a
// block has the others. Ports that the system chooses would go to connections, too.
const (
	firstPort  = 10_000
	blockSize  = 50
	blockCount = 440
)

var lastBlock = os.Getpid()

// claim gives a listener, and other free addresses for as long as it is open.
func claim(t testutil.TB, count int) (net.Listener, []string) {
	for range blockCount {
		lastBlock++
		first := firstPort + lastBlock%blockCount*blockSize
		listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", first))
		if err != nil {
			continue
		}
		var free []string
		for port := first + 1; port < first+blockSize && len(free) < count; port++ {
			address := fmt.Sprintf("127.0.0.1:%d", port)
			if other, err := net.Listen("tcp", address); err == nil {
				other.Close()
				free = append(free, address)
			}
		}
		if len(free) == count {
			return listener, free
		}
		listener.Close()
	}
	t.Fatalf("no block of ports from %d on is free", firstPort)
	return nil, nil
}
