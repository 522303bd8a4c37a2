// Judges histories of registers with porcupine, as a second opinion beside tests/simulation/src/linearize.rs.
//
// Reads the file that is its argument, an operation on each line, and prints a verdict for each register on a line
// of its own: "linearizable", "violation" or "undecided".
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"sort"
	"time"

	"github.com/anishathalye/porcupine"
)

// How long the search may take for one register.
const patience = 20 * time.Second

// One call of a client. Zero is the value of a key that is not there.
type call struct {
	Register string  `json:"register"`
	Client   int     `json:"client"`
	Start    int64   `json:"start"`
	End      *int64  `json:"end"`   // none: nobody knows whether it took effect
	Write    *uint64 `json:"write"` // none: it read
	Found    *uint64 `json:"found"` // what it read, or what was there before the write; none: not told
}

// Each operation is its own input; its answer is in it.
var register = porcupine.Model{
	Init: func() interface{} { return uint64(0) },
	Step: func(state, input, _ interface{}) (bool, interface{}) {
		asked := input.(call)
		if asked.Found != nil && *asked.Found != state.(uint64) {
			return false, state
		}
		if asked.Write != nil {
			return true, *asked.Write
		}
		return true, state
	},
}

func read(path string) map[string][]call {
	file, err := os.Open(path)
	if err != nil {
		log.Fatal(err)
	}
	defer file.Close()
	registers := map[string][]call{}
	lines := bufio.NewScanner(file)
	for lines.Scan() {
		var next call
		if err := json.Unmarshal(lines.Bytes(), &next); err != nil {
			log.Fatalf("%s: %v", lines.Text(), err)
		}
		registers[next.Register] = append(registers[next.Register], next)
	}
	if err := lines.Err(); err != nil {
		log.Fatal(err)
	}
	return registers
}

// Leaves out writes without an answer whose value nobody ever saw: they explain nothing, and each doubles the search.
func operations(calls []call) []porcupine.Operation {
	seen := map[uint64]bool{}
	for _, one := range calls {
		if one.Found != nil {
			seen[*one.Found] = true
		}
	}
	var history []porcupine.Operation
	for _, one := range calls {
		end := int64(math.MaxInt64)
		if one.End != nil {
			end = *one.End
		} else if !seen[*one.Write] {
			continue
		}
		history = append(history, porcupine.Operation{ClientId: one.Client, Input: one, Call: one.Start, Return: end})
	}
	return history
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: porcupine HISTORY")
	}
	registers := read(os.Args[1])
	var names []string
	for name := range registers {
		names = append(names, name)
	}
	sort.Strings(names)
	verdicts := map[porcupine.CheckResult]string{
		porcupine.Ok: "linearizable", porcupine.Illegal: "violation", porcupine.Unknown: "undecided",
	}
	for _, name := range names {
		verdict := porcupine.CheckOperationsTimeout(register, operations(registers[name]), patience)
		fmt.Printf("%s %s\n", name, verdicts[verdict])
	}
}
