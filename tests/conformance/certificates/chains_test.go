// Package certificates compares kvraft's certificate checks with those of Go's crypto/x509, which
// etcd uses. Both must reach the same verdict on generated chains, in real TLS handshakes.
package certificates

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"slices"
	"time"
)

// A node is the plan for one certificate.
type node struct {
	x509.Certificate
	key crypto.Signer
	// The digest and padding of the signature, by the type of the issuer's key.
	rsaAlgorithm, ecdsaAlgorithm x509.SignatureAlgorithm
	// Edits the encoded fields, for what crypto/x509 refuses to create.
	rewrite  func(fields []asn1.RawValue) []asn1.RawValue
	revoked  bool
	forged   bool
	withheld bool
}

// A plan describes a chain: the leaf first, the root last.
type plan struct {
	name  string
	nodes []*node
	// Edits the result.
	finish func(*chain)
	// Why kvraft may reject the chain although Go accepts it.
	exception string
}

// A chain is what one side presents, and what the other side trusts.
type chain struct {
	*plan
	der, presented, trusted, lists [][]byte
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func newKey(curve elliptic.Curve) crypto.Signer { return must(ecdsa.GenerateKey(curve, rand.Reader)) }

func newEd25519Key() crypto.Signer {
	_, key, _ := ed25519.GenerateKey(rand.Reader)
	return key
}

var rsaKeys = map[[2]int]crypto.Signer{}

// rsaKey reuses keys, because generating them is slow.
func rsaKey(bits, position int) crypto.Signer {
	id := [2]int{bits, position}
	if rsaKeys[id] == nil {
		rsaKeys[id] = must(rsa.GenerateKey(rand.Reader, bits))
	}
	return rsaKeys[id]
}

// Names and serial numbers are unique across chains, so that one server can trust all of them.
var lastSerial int64

func newPlan(intermediates int) *plan {
	p := &plan{name: fmt.Sprintf("%d intermediates", intermediates)}
	for position := range intermediates + 2 {
		lastSerial++
		n := &node{key: newKey(elliptic.P256()), Certificate: x509.Certificate{
			SerialNumber: big.NewInt(lastSerial),
			Subject:      pkix.Name{CommonName: fmt.Sprint("n", lastSerial)},
			NotBefore:    time.Now().Add(-24 * time.Hour),
			NotAfter:     time.Now().Add(24 * time.Hour),
		}}
		if position == 0 {
			n.DNSNames = []string{"a.example.org"}
			n.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1)}
		} else {
			n.BasicConstraintsValid = true
			n.IsCA = true
			n.MaxPathLen = -1
			n.KeyUsage = x509.KeyUsageCertSign | x509.KeyUsageCRLSign
			n.SubjectKeyId = []byte(n.Subject.CommonName)
		}
		p.nodes = append(p.nodes, n)
	}
	return p
}

func (p *plan) root() *node { return p.nodes[len(p.nodes)-1] }

func (p *plan) build() *chain {
	c := &chain{plan: p}
	for position, n := range p.nodes {
		issuer := p.nodes[min(position+1, len(p.nodes)-1)]
		der := n.signedBy(issuer)
		c.der = append(c.der, der)
		switch {
		case n.withheld:
		case n == p.root():
			c.trusted = append(c.trusted, der)
		default:
			c.presented = append(c.presented, der)
		}
		if n.revoked {
			c.lists = append(c.lists, n.revokedBy(issuer))
		}
	}
	if p.finish != nil {
		p.finish(c)
	}
	return c
}

// asIssuer omits everything for which crypto/x509 would refuse to sign.
func (n *node) asIssuer() *x509.Certificate {
	return &x509.Certificate{Subject: n.Subject, SubjectKeyId: n.SubjectKeyId, KeyUsage: x509.KeyUsageCRLSign}
}

func (n *node) signedBy(issuer *node) []byte {
	template := n.Certificate
	switch issuer.key.(type) {
	case *rsa.PrivateKey:
		template.SignatureAlgorithm = n.rsaAlgorithm
	case *ecdsa.PrivateKey:
		template.SignatureAlgorithm = n.ecdsaAlgorithm
	}
	if n.rewrite != nil {
		template.SignatureAlgorithm = x509.UnknownSignatureAlgorithm
	}
	der := must(x509.CreateCertificate(rand.Reader, &template, issuer.asIssuer(), n.key.Public(), issuer.key))
	if n.rewrite != nil {
		der = rewrite(der, n.rewrite, issuer.key)
	}
	if n.forged {
		der[len(der)-1] ^= 1
	}
	return der
}

// rewrite edits the signed fields of a certificate, and signs them again with SHA-256 or Ed25519.
func rewrite(der []byte, edit func([]asn1.RawValue) []asn1.RawValue, key crypto.Signer) []byte {
	var certificate struct {
		Fields    []asn1.RawValue
		Algorithm pkix.AlgorithmIdentifier
		Signature asn1.BitString
	}
	must(asn1.Unmarshal(der, &certificate))
	hash := crypto.SHA256
	switch key.(type) {
	case *ecdsa.PrivateKey:
		certificate.Algorithm.Algorithm = asn1.ObjectIdentifier{1, 2, 840, 10045, 4, 3, 2}
		certificate.Fields[2] = encode(certificate.Algorithm)
	case ed25519.PrivateKey:
		hash = 0
	}
	certificate.Fields = edit(certificate.Fields)
	signature := must(crypto.SignMessage(key, rand.Reader, must(asn1.Marshal(certificate.Fields)), hash))
	certificate.Signature = asn1.BitString{Bytes: signature, BitLength: 8 * len(signature)}
	return must(asn1.Marshal(certificate))
}

func encode(value any) asn1.RawValue { return asn1.RawValue{FullBytes: must(asn1.Marshal(value))} }

func (n *node) revokedBy(issuer *node) []byte {
	signer := issuer.asIssuer()
	id := sha256.Sum256(issuer.SubjectKeyId)
	signer.SubjectKeyId = id[:20]
	return must(x509.CreateRevocationList(rand.Reader, &x509.RevocationList{
		Number: big.NewInt(1), ThisUpdate: time.Now(), NextUpdate: time.Now().Add(time.Hour),
		RevokedCertificateEntries: []x509.RevocationListEntry{{SerialNumber: n.SerialNumber, RevocationTime: time.Now()}},
	}, signer, issuer.key))
}

// verifyWithGo applies etcd's checks: crypto/x509, and the serial numbers in the revocation lists.
func (c *chain) verifyWithGo(usage x509.ExtKeyUsage, host string) error {
	options := x509.VerifyOptions{
		Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(),
		KeyUsages: []x509.ExtKeyUsage{usage}, DNSName: host,
	}
	options.Roots.AppendCertsFromPEM(toPEM("CERTIFICATE", c.trusted...))
	presented, err := x509.ParseCertificates(slices.Concat(c.presented...))
	if err != nil {
		return err
	}
	for _, certificate := range presented {
		options.Intermediates.AddCert(certificate)
		for _, list := range c.lists {
			entry := must(x509.ParseRevocationList(list)).RevokedCertificateEntries[0]
			if entry.SerialNumber.CmpAbs(certificate.SerialNumber) == 0 {
				return fmt.Errorf("%s is revoked", certificate.Subject)
			}
		}
	}
	_, err = presented[0].Verify(options)
	return err
}

func (c *chain) identity() *tls.Certificate {
	return &tls.Certificate{Certificate: c.presented, PrivateKey: c.nodes[0].key}
}

func toPEM(label string, blocks ...[]byte) (text []byte) {
	for _, block := range blocks {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: label, Bytes: block})...)
	}
	return text
}
