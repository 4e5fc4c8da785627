package main

import (
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// All keys have this prefix, so a watcher of it must receive every revision.
const keyPrefix = "mix/"

// Values are slices of this incompressible string, which makes them cheap to produce and verify.
var noise = makeNoise()

func makeNoise() string {
	bytes := make([]byte, 4*mib)
	must(rand.NewChaCha8([32]byte{}).Read(bytes))
	return string(bytes)
}

// dataset is a range of keys whose values have one size.
type dataset struct {
	Name      string
	Count     int
	ValueSize int
}

func (d dataset) bytes() int {
	return d.Count * d.ValueSize
}

// key ends with the value's size, so that a pair can be verified without its dataset.
func (d dataset) key(index int) string {
	return fmt.Sprintf("%s%s/%06d/%d", keyPrefix, d.Name, index, d.ValueSize)
}

func (d dataset) keys() []string {
	keys := make([]string, d.Count)
	for i := range keys {
		keys[i] = d.key(i)
	}
	return keys
}

// batches splits the keys into sorted groups of at most size keys.
func (d dataset) batches(size int) [][]string {
	return slices.Collect(slices.Chunk(d.keys(), size))
}

// rangeEnd returns the end of the smallest range that contains the sorted keys.
func rangeEnd(keys []string) string {
	return keys[len(keys)-1] + "\x00"
}

// valueOf returns the only value that is ever written as this version of the key.
func valueOf(key string, version int64) string {
	size := must(strconv.Atoi(key[strings.LastIndexByte(key, '/')+1:]))
	hash := int(crc32.ChecksumIEEE([]byte(key)))
	offset := (hash + int(version)) % (len(noise) - size)
	return noise[offset : offset+size]
}

func hasRightValue(pair *mvccpb.KeyValue) bool {
	return string(pair.Value) == valueOf(string(pair.Key), pair.Version)
}
