// Package pki makes and checks the certificates of a farm: its certificate authority (CA), certificates for nodes and for
// registries, and the encryption of the CA's key.
//
// A node's certificate names farm and node in a URI, pullonce://FARM/node/ID, and is good for clients and servers. A
// registry's certificate has host names and IP addresses, and is good for servers only, so neither passes for the other.
//
// The package has no state and touches neither disk nor network; package trust does. Its types may be shared by goroutines.
package pki
