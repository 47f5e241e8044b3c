"""The swarm's side of training. It knows a vector of weights, and nothing about models or data.

Start with learner.py, the interface to the side that knows the model. loop.py runs the rounds, timetable.py says what is
due, and training_state.py has the weights between them.
"""
