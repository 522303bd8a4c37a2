// Package dragonboat declares the part of the library that the benchmark uses. It serves only `go vet`.
package dragonboat

import (
	"errors"
	"time"

	"github.com/lni/dragonboat/v4/client"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/statemachine"
)

var ErrSystemBusy = errors.New("busy")

type NodeHost struct{}

func NewNodeHost(config.NodeHostConfig) (*NodeHost, error) {
	return nil, errors.New("this program was built with a stub: build it with -modfile=library.mod")
}

func (*NodeHost) StartReplica(map[uint64]string, bool, statemachine.CreateStateMachineFunc, config.Config) error {
	panic("stub")
}

func (*NodeHost) GetLeaderID(uint64) (uint64, uint64, bool, error) { panic("stub") }

func (*NodeHost) RequestLeaderTransfer(uint64, uint64) error { panic("stub") }

func (*NodeHost) GetNoOPSession(uint64) *client.Session { panic("stub") }

func (*NodeHost) Propose(*client.Session, []byte, time.Duration) (*RequestState, error) {
	panic("stub")
}

type RequestState struct{}

func (*RequestState) ResultC() chan RequestResult { panic("stub") }

func (*RequestState) Release() { panic("stub") }

type RequestResult struct{}

func (*RequestResult) Completed() bool { panic("stub") }
