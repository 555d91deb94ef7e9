"""Simulates argon up to step $LENGTH, with reporters that keep their files open and append after a restart."""

import itertools
import os
import time
from pathlib import Path

import openmm
from openmm import app

positions = [openmm.Vec3(*cell) * 0.4 for cell in itertools.product(range(3), repeat=3)]
system = openmm.System()
force = openmm.NonbondedForce()
topology = app.Topology()
chain = topology.addChain()
for _ in positions:
    system.addParticle(39.9)
    force.addParticle(0, 0.34, 0.99)
    topology.addAtom("Ar", app.element.argon, topology.addResidue("Ar", chain))
system.addForce(force)
integrator = openmm.LangevinMiddleIntegrator(30, 1, 0.004)
integrator.setRandomNumberSeed(1)
simulation = app.Simulation(topology, system, integrator, openmm.Platform.getPlatformByName("Reference"))

Path("outputs").mkdir(exist_ok=True)
append = Path("outputs/state.chk").exists()
if append:
    simulation.loadCheckpoint("outputs/state.chk")
else:
    simulation.context.setPositions(positions)
simulation.reporters += [
    app.DCDReporter("outputs/trajectory.dcd", 10, append=append),
    app.StateDataReporter("outputs/energies.csv", 10, step=True, potentialEnergy=True, append=append),
    app.CheckpointReporter("outputs/state.chk", 200),
]
while simulation.currentStep < int(os.environ["LENGTH"]):
    simulation.step(10)
    time.sleep(float(os.environ["PAUSE"]))
simulation.saveState("outputs/final.xml")
