"""Makes the model's file and folder from stored or downloaded weights, and from the *extra files*.

Those are the export template and the changed constants. A site whose directory no learner writes to gets them through
the syncer.
"""
