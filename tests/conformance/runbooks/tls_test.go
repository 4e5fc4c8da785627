package runbooks

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
)

// useTLS requires certificates from peers and clients, as kubeadm does. All of them share
// server.crt and server.key.
func (s *site) useTLS() {
	const request = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
	s.shell(request + " -subj /CN=ca -keyout ca.key -out ca.crt")
	s.shell(request + " -subj /CN=server -keyout server.key -out server.crt" +
		" -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:false" +
		" -addext subjectAltName=IP:127.0.0.1 -addext extendedKeyUsage=serverAuth,clientAuth")
	authority, err := os.ReadFile(filepath.Join(s.dir, "ca.crt"))
	s.check(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	identity, err :=
		tls.LoadX509KeyPair(filepath.Join(s.dir, "server.crt"), filepath.Join(s.dir, "server.key"))
	s.check(err)
	s.tls = &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{identity}}
	for _, prefix := range []string{"--", "--peer-"} {
		s.flags = append(s.flags, prefix+"cert-file=server.crt", prefix+"key-file=server.key",
			prefix+"trusted-ca-file=ca.crt", prefix+"client-cert-auth")
	}
}
