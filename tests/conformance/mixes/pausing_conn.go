package main

import (
	"context"
	"net"
)

// allowance is the number of bytes that a connection may still transfer in each direction.
type allowance struct {
	readBytes, writeBytes int
}

// pausingConn blocks a direction whose allowance is used up, and closes when its context ends.
type pausingConn struct {
	net.Conn
	allowance
	ctx     context.Context
	onPause func()
}

func dialPausing(ctx context.Context, endpoint string, limits allowance, onPause func()) (net.Conn, error) {
	var dialer net.Dialer
	conn, err := dialer.DialContext(ctx, "tcp", endpoint)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { conn.Close() })
	return &pausingConn{conn, limits, ctx, onPause}, nil
}

func (c *pausingConn) pause() error {
	c.onPause()
	<-c.ctx.Done()
	return net.ErrClosed
}

func (c *pausingConn) Read(buffer []byte) (int, error) {
	if c.readBytes == 0 {
		return 0, c.pause()
	}
	count, err := c.Conn.Read(buffer[:min(len(buffer), c.readBytes)])
	c.readBytes -= count
	return count, err
}

func (c *pausingConn) Write(buffer []byte) (int, error) {
	count, err := c.Conn.Write(buffer[:min(len(buffer), c.writeBytes)])
	c.writeBytes -= count
	if err == nil && count < len(buffer) {
		return count, c.pause()
	}
	return count, err
}
