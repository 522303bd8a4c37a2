// Signs and calls as Kamaji does at its commit ddbabd8. Its driver is an internal package, and cannot be imported.

package main

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

type objectName struct{ Name, Namespace string }

type secretEntry struct {
	SecretReference struct {
		objectName
		KeyPath string
	}
}

// A Secret or a DataStore.
type kamajiObject struct {
	Kind       string
	Metadata   objectName
	Data       map[string][]byte
	StringData map[string]string
	Spec       struct {
		Driver    string
		Endpoints []string
		TLSConfig struct {
			CertificateAuthority, ClientCertificate struct{ Certificate, PrivateKey secretEntry }
		}
	}
}

type pemPair struct{ certificate, key []byte }

type dataStore struct {
	name              string
	endpoints         []string
	authority, client pemPair
}

func orPanic[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// readDataStores resolves the references in a Kubernetes list.
func readDataStores(file string) (stores []dataStore) {
	var list struct{ Items []kamajiObject }
	orPanic(0, json.Unmarshal(orPanic(os.ReadFile(file)), &list))
	read := func(entry secretEntry) []byte {
		wanted := entry.SecretReference
		secret := list.Items[slices.IndexFunc(list.Items, func(it kamajiObject) bool { return it.Metadata == wanted.objectName })]
		return append([]byte(secret.StringData[wanted.KeyPath]), secret.Data[wanted.KeyPath]...)
	}
	for _, item := range list.Items {
		if item.Kind == "DataStore" && item.Spec.Driver == "etcd" {
			ca, client := item.Spec.TLSConfig.CertificateAuthority, item.Spec.TLSConfig.ClientCertificate
			stores = append(stores, dataStore{
				item.Metadata.Name, item.Spec.Endpoints,
				pemPair{read(ca.Certificate), read(ca.PrivateKey)}, pemPair{read(client.Certificate), read(client.PrivateKey)},
			})
		}
	}
	return stores
}

var apiServerKey = sync.OnceValue(func() *rsa.PrivateKey { return orPanic(rsa.GenerateKey(rand.Reader, 2048)) })

// sign uses the first certificate of the CA file. The user is the only name that tells tenants apart.
func (s dataStore) sign(user string) pemPair {
	ca, key := orPanic(tls.X509KeyPair(s.authority.certificate, s.authority.key)), apiServerKey()
	var leaf x509.Certificate
	leaf.Subject = pkix.Name{CommonName: user, Organization: []string{"system:masters"}}
	leaf.NotBefore, leaf.NotAfter = time.Now(), time.Now().AddDate(10, 0, 0)
	leaf.SubjectKeyId, leaf.KeyUsage = []byte("fixed"), x509.KeyUsageDigitalSignature
	leaf.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageCodeSigning}
	signed := orPanic(x509.CreateCertificate(rand.Reader, &leaf, ca.Leaf, key.Public(), ca.PrivateKey))
	return pemPair{
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed}),
		pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)}),
	}
}

func (s dataStore) writeServerFiles(prefix string) {
	server := s.sign(s.name)
	for suffix, text := range map[string][]byte{".ca": s.authority.certificate, ".crt": server.certificate, ".key": server.key} {
		orPanic(0, os.WriteFile(prefix+suffix, text, 0o600))
	}
}

// open lets Go's TLS library choose whether it presents the certificate.
func (s dataStore) open(as pemPair) *clientv3.Client {
	config := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{orPanic(tls.X509KeyPair(as.certificate, as.key))}}
	config.RootCAs.AppendCertsFromPEM(s.authority.certificate)
	return orPanic(clientv3.New(clientv3.Config{Endpoints: s.endpoints, TLS: config}))
}

// A TenantControlPlane. Its UID is its user, its role and the prefix of its keys.
type controlPlane struct {
	context.Context
	uid string
}

func (p controlPlane) prefix() string { return "/" + p.uid + "/" }

func (p controlPlane) expect(isSo bool, what string) {
	if !isSo {
		panic("not so: " + what)
	}
}

func (p controlPlane) hasUser(store *clientv3.Client) bool {
	_, err := store.UserGet(p, p.uid)
	return !errors.Is(err, rpctypes.ErrUserNotFound) && orPanic(true, err)
}

func (p controlPlane) hasRole(store *clientv3.Client) bool {
	_, err := store.RoleGet(p, p.uid)
	return !errors.Is(err, rpctypes.ErrRoleNotFound) && orPanic(true, err) && slices.Contains(orPanic(store.UserGet(p, p.uid)).Roles, p.uid)
}

func (p controlPlane) setUp(store *clientv3.Client) {
	p.expect(!p.hasUser(store), "a new store has no user")
	orPanic(store.UserAddWithOptions(p, p.uid, "unused", &clientv3.UserAddOptions{NoPassword: true}))
	p.expect(!p.hasRole(store), "a new store has no role")
	orPanic(store.RoleAdd(p, p.uid))
	orPanic(store.RoleGrantPermission(p, p.uid, p.prefix(), clientv3.GetPrefixRangeEnd(p.prefix()), clientv3.PermissionType(clientv3.PermReadWrite)))
	orPanic(store.UserGrantRole(p, p.uid, p.uid))
	p.expect(p.hasUser(store) && p.hasRole(store), "the next reconciliation finds both")
}

func (p controlPlane) tearDown(store *clientv3.Client) {
	p.expect(p.hasRole(store), "the role exists")
	orPanic(store.RoleDelete(p, p.uid))
	orPanic(store.Delete(p, p.prefix(), clientv3.WithPrefix()))
	p.expect(p.hasUser(store), "the user exists")
	orPanic(store.UserDelete(p, p.uid))
	p.expect(!p.hasUser(store) && !p.hasRole(store) && len(p.allValues(store)) == 0, "nothing remains")
}

// allValues also reads beyond the tenant's prefix.
func (p controlPlane) allValues(store *clientv3.Client) (values []string) {
	for _, found := range orPanic(store.Get(p, "", clientv3.WithPrefix())).Kvs {
		values = append(values, string(found.Value))
	}
	return values
}

// live creates the tenant in one store, migrates it to another, and deletes it. The first store keeps its keys, as with Kamaji.
func (p controlPlane) live(from, to dataStore) (failure any) {
	defer func() { failure = recover() }()
	origin, target := from.open(from.client), to.open(to.client)
	server, migrated := from.open(from.sign(p.uid)), to.open(to.sign(p.uid))
	for _, client := range []*clientv3.Client{origin, target, server, migrated} {
		defer client.Close()
	}
	p.setUp(origin)
	values := []string{p.uid + " 1", p.uid + " 2", p.uid + " 3"}
	for _, value := range values {
		orPanic(server.Put(p, p.prefix()+value, value))
	}
	p.expect(slices.Equal(p.allValues(server), values) && len(p.allValues(migrated)) == 0, "each store has only its own keys")
	p.expect(!orPanic(target.AuthStatus(p)).Enabled, "authentication is off")
	for _, found := range orPanic(origin.Get(p, p.prefix(), clientv3.WithPrefix())).Kvs {
		orPanic(target.Put(p, string(found.Key), string(found.Value)))
	}
	p.setUp(target)
	p.expect(slices.Equal(p.allValues(migrated), values), "the keys have moved")
	p.tearDown(target)
	return nil
}

// kamaji takes two stores for each tenant.
func kamaji(stores []dataStore) (failures []string) {
	for two := range slices.Chunk(stores, 2) {
		ctx, cancel := context.WithTimeout(context.Background(), 3*patience)
		if failure := (controlPlane{ctx, rand.Text()}).live(two[0], two[1]); failure != nil {
			failures = append(failures, fmt.Sprintf("%s: %v", two[0].name, failure))
		}
		cancel()
	}
	fmt.Printf("%d tenants\n", len(stores)/2)
	return failures
}
