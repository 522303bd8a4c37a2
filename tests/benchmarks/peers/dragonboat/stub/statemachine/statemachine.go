// Package statemachine declares the library's state machine interface for `go vet`.
package statemachine

import "io"

type Entry struct{ Cmd []byte }

type Result struct{ Value uint64 }

type SnapshotFile struct{}

type ISnapshotFileCollection interface{}

type IStateMachine interface {
	Update(Entry) (Result, error)
	Lookup(any) (any, error)
	SaveSnapshot(io.Writer, ISnapshotFileCollection, <-chan struct{}) error
	RecoverFromSnapshot(io.Reader, []SnapshotFile, <-chan struct{}) error
	Close() error
}

type CreateStateMachineFunc func(uint64, uint64) IStateMachine
